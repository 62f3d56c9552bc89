"""A real browser, driven by its debugging protocol over two pipes."""

import json
import os
import subprocess
from contextlib import asynccontextmanager, suppress

import trio

from tests.support.waiting import BOUND_S


class Navigated(Exception):
    """The page was replaced while a call was in flight."""


class Browser:
    """One page. `errors` has what its scripts have failed with."""

    def __init__(self, send, receive):
        self._send, self._receive = send, receive
        self._number = 0
        self._answers = {}
        self._waiting = {}
        self._session = {}
        self.errors = []

    async def run(self):
        """Take what the browser says, until cancelled."""
        received = b""
        while data := await self._receive.receive_some():
            *messages, received = (received + data).split(b"\0")
            for message in map(json.loads, messages):
                if "id" in message:
                    self._answers[message["id"]] = message
                    self._waiting.pop(message["id"]).set()
                elif message["method"] == "Runtime.exceptionThrown":
                    self.errors.append(message["params"]["exceptionDetails"])
                elif message["method"] == "Log.entryAdded":
                    self.errors.append(message["params"]["entry"]["text"])

    async def call(self, method, **parameters):
        self._number += 1
        number, self._waiting[self._number] = self._number, trio.Event()
        arrived = self._waiting[number]
        message = {"id": number, "method": method, "params": parameters, **self._session}
        await self._send.send_all(json.dumps(message).encode() + b"\0")
        await arrived.wait()
        answer = self._answers.pop(number)
        if answer.get("error", {}).get("message") == "Inspected target navigated or closed":
            raise Navigated(answer)
        assert "error" not in answer, answer
        return answer["result"]

    async def open(self, url):
        target = await self.call("Target.createTarget", url="about:blank")
        attached = await self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        await self.call("Runtime.enable")
        await self.call("Page.enable")
        await self.call("Page.navigate", url=url)
        await self.until_true(f"location.href === {json.dumps(url)} && document.readyState === 'complete'")

    async def evaluate(self, script):
        """Return the value of a script, as JSON can have it."""
        answer = await self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    async def until_true(self, script):
        """Return the value of a script as soon as it is true."""
        with trio.move_on_after(BOUND_S):
            while True:
                with suppress(Navigated):  # ask the new page
                    if value := await self.evaluate(script):
                        return value
        text = await self.evaluate("document.body.innerText")
        raise AssertionError(f"{script} does not come true; errors: {self.errors}; the page says:\n{text}")

    async def click(self, text):
        """Click the first button, link or summary that begins so."""
        found = (
            "[...document.querySelectorAll('button, a, summary')]"
            ".filter((it) => it.checkVisibility() && !it.disabled)"
            f".find((it) => it.textContent.startsWith({json.dumps(text)}))"
        )
        await self.until_true(f"{{ const found = {found}; found?.click(); !!found; }}")

    async def click_in_dialog(self, text):
        """Click the button of the dialog that says so."""
        buttons = "[...document.querySelectorAll('dialog button')]"
        found = f"{buttons}.find((it) => !it.disabled && it.textContent === {json.dumps(text)})"
        await self.until_true(f"{{ const found = {found}; found?.click(); !!found; }}")

    async def fill(self, selector, text):
        """Type over what an input has."""
        await self.until_true(f"!!document.querySelector({json.dumps(selector)})")
        await self.evaluate(
            f"{{ const it = document.querySelector({json.dumps(selector)}); it.value = {json.dumps(text)};"
            " it.dispatchEvent(new Event('input')); }"
        )


@asynccontextmanager
async def a_browser(directory, *flags):
    """Start Chromium with `directory` as its profile and its home."""
    (theirs, send), (receive, ours) = os.pipe(), os.pipe()
    options = ["--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={directory}"]
    options += ["--disable-background-networking", "--remote-debugging-pipe", *flags]
    # The browser reads from descriptor 3 and writes to 4.
    script = f'exec chromium "$@" 3<&{theirs} 4>&{ours}'
    process = await trio.lowlevel.open_process(
        ["bash", "-c", script, "browser", *options],
        pass_fds=(theirs, ours),
        stderr=subprocess.DEVNULL,
        env={**os.environ, "HOME": str(directory)},
    )
    os.close(theirs)
    os.close(ours)
    try:
        async with trio.lowlevel.FdStream(send) as sending, trio.lowlevel.FdStream(receive) as receiving:
            async with trio.open_nursery() as nursery:
                browser = Browser(sending, receiving)
                nursery.start_soon(browser.run)
                yield browser
                nursery.cancel_scope.cancel()
    finally:
        process.terminate()
        with trio.CancelScope(shield=True):
            await process.wait()
