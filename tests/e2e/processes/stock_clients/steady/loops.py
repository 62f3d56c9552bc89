"""The calls and the watch of the steady clients that run on asyncio."""

import asyncio
import sys

TTL_S, PAUSE_S = 30, 0.05


def say(kind, text):
    sys.stdout.write(f"{kind} {' '.join(text.split())}\n")
    sys.stdout.flush()


async def keep_going(client, key, renew, values):
    async def call():
        number = 0
        while True:
            try:
                await client.put(key, b"%d" % number)
                await client.get(key)
                await renew()
                number += 1
            except Exception as error:
                say("call-error", repr(error))
            await asyncio.sleep(PAUSE_S)

    async def watch():
        while True:
            try:
                async for value in values():
                    say("event", value.decode())
                say("watch-error", "it has ended")
            except Exception as error:
                say("watch-error", repr(error))
            await asyncio.sleep(PAUSE_S)

    await asyncio.gather(call(), watch())
