"""A stand-in for AWS at the fleet's switch: moto, a metadata service, and the instances of a stack.

The machines reach it by the real AWS CLI and boto3, and have no route to anything else. It adds what moto
lacks: instances boot their user data, security groups filter packets, new volumes hold random bytes, and
Systems Manager runs commands. IAM policies are not enforced.
"""

import io
import json
import os
import random
import socket
import stat
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

from tests.e2e.machines.commands import call
from tests.e2e.machines.fleet import each
from tests.repository.deploy.stack import REGION, template
from tests.support.waiting import BOUND_S

ADDRESS = "10.80.0.2"
ENVIRONMENT = {
    "AWS_ENDPOINT_URL": f"http://{ADDRESS}:443",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://{ADDRESS}:443/",
    # The default of a second is too short for a busy host. The scripts must raise it (ON_AN_INSTANCE).
    "AWS_METADATA_SERVICE_TIMEOUT": "30",
    "AWS_PAGER": "",
}
USER_DATA = "/var/lib/cloud/instance/scripts/part-001"
LOGICAL = {"n1": "Node1", "n2": "Node2", "n3": "Node3", "p1": "Proxy1", "client": "Client"}
VOLUME_BYTES = 4 << 30
"""Enough for weeks of the tests' writes. Otherwise `doctor` rightly warns as soon as it sees their trend."""
NOISE_BYTES = 128 << 20
"""A new volume begins with this much noise. The rest is sparse."""
POLL_S = 20
TOKEN = "of-this-test"
CREDENTIALS = {"AccessKeyId": "a", "SecretAccessKey": "b", "Token": "c", "Expiration": "2100-01-01T00:00:00Z"}
METADATA = {
    "/latest/meta-data/iam/security-credentials/": "role",
    "/latest/meta-data/iam/security-credentials/role": json.dumps(CREDENTIALS),
    "/latest/meta-data/placement/availability-zone/": f"{REGION}a",
}
PROGRAMS = {
    # Debian's release of the CLI does not read that variable yet.
    "aws": 'exec /usr/bin/aws --endpoint-url "$AWS_ENDPOINT_URL" "$@"',
    "rpm": "test -e /var/lib/dnf-has-installed",
    "dnf": """mkdir /var/lib/dnf-has-failed 2>/dev/null || exec touch /var/lib/dnf-has-installed
echo "error: can't create transaction lock on /var/lib/rpm/.rpm.lock" >&2; exit 1""",
}
ON_AN_INSTANCE = f"""#!/bin/sh
[ "$AWS_METADATA_SERVICE_TIMEOUT" -ge 60 ] && [ "${{AWS_METADATA_SERVICE_NUM_ATTEMPTS:-1}}" -gt 1 ] ||
    {{ echo 'Unable to locate credentials: a slow metadata service would not be waited for' >&2; exit 255; }}
{PROGRAMS["aws"]}
"""
"""The AWS CLI of an instance, which fails unless its caller lets it outlast a slow metadata service."""
OF_AN_OPERATOR = "export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=2\n"
"""Exempts what an operator types into a login shell, and can simply type again."""
FILTER = """table ip groups {{
    chain input {{ type filter hook input priority 0; iif lo accept
        {}; tcp flags & (syn | ack) == syn drop; }}
    chain output {{ type filter hook output priority 0; oif lo accept
        {}; tcp flags & (syn | ack) == syn drop; }}
}}
"""
LISTEN = f"""
import socket
listener = socket.create_server(("{ADDRESS}", 443))
socket.send_fds(socket.socket(fileno=0), [b"x"], [listener.fileno()])
"""


class Cloud:
    """`signals` has what the instances have told CloudFormation, `calls` counts the calls of JSON services,
    and `disks` has the file and the loop device of each volume that was ever attached."""

    def __init__(self, fleet, stack, releases):
        from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app

        self.stack = stack
        self.signals, self.calls, self.disks = [], Counter(), {}
        self._fleet, self._releases = fleet, releases
        self._moto = DomainDispatcherApplication(create_backend_app)
        self._lock = threading.Lock()
        self._machines, self._commands = {}, []
        self.pool = ThreadPoolExecutor()

    def machine(self, name, address):
        """Create a machine whose programs talk to this cloud."""
        machine = self._fleet.create(name, address, *self._releases)
        machine.environment |= ENVIRONMENT
        variables = " ".join(f"{name}={value}" for name, value in ENVIRONMENT.items())
        machine.write("/etc/systemd/system.conf.d/aws.conf", f"[Manager]\nDefaultEnvironment={variables}\n")
        for program, script in PROGRAMS.items():
            machine.write(f"/usr/local/bin/{program}", f"#!/bin/sh\n{script}\n", 0o755)
        return machine

    def launch(self, *names):
        """Boot the instances that these machines' groups have now, and run their user data."""
        with self._lock:
            instances = self.stack.instances()
            addresses = {logical: self.stack.address(it)[0] for logical, it in instances.items()}
        machines = []
        for name in names:
            instance = instances[LOGICAL[name]]
            machines.append(machine := self.machine(name, addresses[LOGICAL[name]]))
            self._machines[instance["InstanceId"]] = machine
            rules = _filter(LOGICAL[name], addresses).encode()
            call(*self._fleet.argv("ip", "netns", "exec", name, "nft", "--file", "-"), stdin=rules)
            # moto does not know wait conditions.
            script = self.stack.user_data(instance).replace("${Signal}", f"http://{ADDRESS}:443/signal")
            machine.write(USER_DATA, script, 0o700)
            machine.write("/usr/local/bin/aws", ON_AN_INSTANCE, 0o755)
            machine.write("/etc/profile.d/aws.sh", OF_AN_OPERATOR)
            machine.write("/var/lib/cloud/data/instance-id", f"{instance['InstanceId']}\n")
        each(lambda it: (it.boot(), it.run(USER_DATA)), machines)

    def terminate(self, name):
        """Terminate an instance. Returns the IDs of the volumes that it had."""
        self._fleet.machines[name].halt()
        with self._lock:
            instance = self.stack.instances()[LOGICAL[name]]["InstanceId"]
            volumes = [
                it
                for it in self._attachments()
                if it["InstanceId"] == instance and it["Device"] == "/dev/sdf"
            ]
            self.stack.autoscaling.terminate_instance_in_auto_scaling_group(
                InstanceId=instance, ShouldDecrementDesiredCapacity=False
            )
            # moto may leave them attached.
            for it in (it for it in self._attachments() if it in volumes):
                self.stack.ec2.detach_volume(
                    VolumeId=it["VolumeId"], InstanceId=instance, Device=it["Device"]
                )
        return [it["VolumeId"] for it in volumes]

    def _attachments(self):
        return [it for volume in self.stack.ec2.describe_volumes()["Volumes"] for it in volume["Attachments"]]

    def __call__(self, environ, start_response):
        from werkzeug import Request, Response

        request = Request(environ)
        if request.path.startswith("/latest/"):
            response = Response(*_metadata(request))
        elif request.path == "/signal":
            self.signals.append(json.loads(request.get_data()))
            response = Response()
        elif (target := request.headers.get("X-Amz-Target", "")).startswith("AmazonSSM."):
            response = Response(json.dumps(self._run_command(json.loads(request.get_data()))))
        else:
            with self._lock:
                self.calls[target] += 1
                body = request.get_data()
                response = Response.from_app(
                    self._moto, environ | {"wsgi.input": io.BytesIO(body)}, buffered=True
                )
                if request.form.get("Action") == "AttachVolume" and response.status_code == 200:
                    self._attach(request.form["VolumeId"], self._machines[request.form["InstanceId"]])
        return response(environ, start_response)

    def _attach(self, volume, machine):
        if volume not in self.disks:
            noise = random.Random(len(self.disks)).randbytes(NOISE_BYTES)
            self.disks[volume] = self._fleet.disk(noise, VOLUME_BYTES)
        device = os.stat(self.disks[volume][1]).st_rdev
        os.mknod(machine.path("/dev/nvme1n1"), stat.S_IFBLK | 0o600, device)
        link = machine.path(f"/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_{volume.replace('-', '')}")
        link.parent.mkdir(parents=True)
        link.symlink_to("../../nvme1n1")

    def _run_command(self, request):
        """Answer SendCommand or GetCommandInvocation."""
        if "InstanceIds" in request:
            argv = self._machines[request["InstanceIds"][0]].argv(
                "sh", "-c", *request["Parameters"]["commands"]
            )
            options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": BOUND_S}
            self._commands.append(self.pool.submit(subprocess.run, argv, **options))
            return {"Command": {"CommandId": f"{len(self._commands) - 1:036}"}}
        running = self._commands[int(request["CommandId"])]
        # Each poll starts the CLI, which would take the CPU from the command.
        if not wait([running], POLL_S).done:
            return {"Status": "InProgress"}
        done = running.result()
        status = "Failed" if done.returncode else "Success"
        return {"Status": status, "StandardOutputContent": done.stdout, "StandardErrorContent": done.stderr}


def _metadata(request):
    """Return the body and the status. As the template demands, it answers only with a token."""
    if (request.method, request.path) == ("PUT", "/latest/api/token"):
        return TOKEN, 200
    if request.headers.get("X-aws-ec2-metadata-token") != TOKEN:
        return "", 401
    return (METADATA[request.path], 200) if request.path in METADATA else ("", 404)


def _filter(logical, addresses):
    """Return the nftables rules of an instance's security group, from the template."""
    resources = template()["Resources"]
    groups = {it: resources[f"{it}Interface"]["Properties"]["GroupSet"][0] for it in addresses}
    own = resources[groups[logical]["Fn::GetAtt"][0]]["Properties"]
    incoming = []
    outgoing = [f"ip daddr {it['CidrIp']} {_ports(it)}" for it in own["SecurityGroupEgress"]]
    for rule in (it["Properties"] for it in resources.values() if "Properties" in it):
        if rule.get("GroupId") == groups[logical]:
            for other, group in groups.items():
                if rule.get("SourceSecurityGroupId") == group:
                    incoming.append(f"ip saddr {addresses[other]} {_ports(rule)}")
                if rule.get("DestinationSecurityGroupId") == group:
                    outgoing.append(f"ip daddr {addresses[other]} {_ports(rule)}")
    return FILTER.format("; ".join(incoming or ["counter"]), "; ".join(outgoing))


def _ports(rule):
    return f"{rule['IpProtocol']} dport {rule['FromPort']}-{rule['ToPort']} accept"


@contextmanager
def serving(fleet, stack, releases):
    """Serve the cloud from threads of this process, whose moto has the stack."""
    from werkzeug.serving import make_server

    call(*fleet.argv("ip", "address", "add", f"{ADDRESS}/16", "dev", "switch"))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        argv = ["nsenter", f"--target={fleet.holder}", "--net", sys.executable, "-c", LISTEN]
        subprocess.run(argv, stdin=theirs, check=True)
        _, (descriptor,), _, _ = socket.recv_fds(ours, 1, 1)
    cloud = Cloud(fleet, stack, releases)
    server = make_server(ADDRESS, 443, cloud, threaded=True, fd=descriptor)
    os.close(descriptor)
    with cloud.pool:
        cloud.pool.submit(server.serve_forever)
        try:
            yield cloud
        finally:
            for machine in fleet.machines.values():
                machine.cut_power()
            server.shutdown()
