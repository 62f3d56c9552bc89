// Prints the header of each kind of reply as npm's etcd3 decodes it, in JSON. Its argument is the client's options, in JSON.
const { readFileSync } = require("node:fs");
const { Etcd3 } = require("etcd3");

async function main({ credentials, ...options }) {
  const files = Object.entries(credentials).map(([name, path]) => [name, readFileSync(path)]);
  const client = new Etcd3({ ...options, credentials: Object.fromEntries(files) });
  const watcher = await client.watch().key("k").create();
  const { promise: event, resolve } = Promise.withResolvers();
  watcher.once("data", resolve);
  const lease = await client.leaseClient.leaseGrant({ TTL: 600 });
  const replies = {
    status: await client.maintenance.status(),
    put: await client.put("k").value("1"),
    event: await event,
    get: await client.get("k").exec(),
    range: await client.getAll().exec(),
    txn: await client.if("k", "Value", "==", "1").then(client.put("k").value("2")).commit(),
    delete: await client.delete().key("k"),
    grant: lease,
    timeToLive: await client.leaseClient.leaseTimeToLive({ ID: lease.ID }),
    revoke: await client.leaseClient.leaseRevoke({ ID: lease.ID }),
  };
  console.log(JSON.stringify(Object.fromEntries(Object.entries(replies).map(([name, { header }]) => [name, header]))));
  await watcher.cancel();
  client.close();
}

main(JSON.parse(process.argv[2]));
