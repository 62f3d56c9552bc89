// A steady client on npm's etcd3; test_failovers.py describes its arguments and its output.
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const TTL_S = 30;
const PAUSE_MS = 50;

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function main(endpoints, key) {
  const client = new Etcd3({ hosts: endpoints.split(",") });
  await client.lock(`${key}/lock/node`).ttl(TTL_S).acquire();
  const lease = client.lease(TTL_S).on("lost", fail);
  const watcher = await client.watch().key(key).create();
  watcher.on("put", (kv) => console.log("event", String(kv.value))).on("error", fail);
  watcher.on("disconnected", (error) => console.log("call-error", error.message));
  for (let number = 0; ; await sleep(PAUSE_MS)) {
    try {
      await client.put(key).value(number);
      await client.get(key);
      await lease.keepaliveOnce();
      number++;
    } catch (error) {
      console.log("call-error", error.message);
    }
  }
}

main(...process.argv.slice(2)).catch(fail);
