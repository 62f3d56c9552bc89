"""The install guide as typed, on machines like a cloud's, and what goes wrong there.

The machines have Debian 13, since the other modules follow the guide on Debian 12. The tests share them, and
depend on their order.
"""

import re

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.debian import USER
from tests.e2e.machines.fleet import each
from tests.e2e.machines.manual import NODES
from tests.e2e.machines.site import FIVE, HOME, INSTALL, SERVERS, Site

pytestmark = ON_MACHINES

MAKE, SETUP, DELIVER, *USE = INSTALL["Five machines"]
LISTEN = "import socket, signal; server = socket.create_server(('', 2379)); print(flush=True); signal.pause()"
INTERACTIVE = """
Host *
  ControlMaster auto
  ControlPath /nowhere/%C
  RemoteCommand tmux new -A
  RequestTTY force
  LocalForward 1 127.0.0.1:1
  ExitOnForwardFailure yes
  LogLevel QUIET
"""
JUMP = """
Host 203.0.113.13
  HostName 10.0.1.13
  ProxyJump bastion
Host bastion
  HostName 203.0.113.10
  User ubuntu
  IdentityFile ~/cluster.pem
"""


@pytest.fixture(scope="module")
def site(fleet, images):
    made = Site(fleet, images, suite="trixie")
    made.launch(FIVE, open_ports="")
    made.pause_daily_renewal()
    made.follow([MAKE, SETUP])
    return made


def failures(done):
    """Return the failures of a delivery that has changed nothing, by machine."""
    assert done.returncode == 3, done
    *lines, last = done.stdout.splitlines()
    assert last.startswith("(cluster): FAILED: nothing was changed")
    found = {}
    for name, text in re.findall(r"^(.+?): FAILED: (.+)", "\n".join(lines), re.MULTILINE):
        found[name] = f"{found.get(name, '')}{text}\n"
    return found


def test_unknown_host_keys_are_not_accepted_silently(site):
    said = failures(site.laptop.attempt(DELIVER.command))
    assert said.keys() == set(FIVE)
    assert "Host key verification failed; run this in a terminal to confirm" in said["n1"]
    assert not site.laptop.path(f"{HOME}/.ssh/known_hosts").exists()


def test_host_keys_are_confirmed_and_all_closed_ports_are_named(site):
    status, shown = site.in_terminal(DELIVER.command, {"continue connecting": "yes\n"})
    assert (status, shown.count("continue connecting")) == (3, len(FIVE)), shown
    remedy = "(no answer); allow it in the security group or firewall"
    for path in ("n1, n3 cannot reach n2 on port 2380", "n1, n2, n3, app cannot reach p1 on port 5379"):
        assert f"{path} {remedy}" in shown
    assert "n2, n3, p1 cannot reach n1 on port 2379" in shown
    assert "p1 cannot reach app on port 22" in shown
    for name in FIVE:
        site[name].shell("! test -e /opt/raftd && ! test -e /etc/raftd")
        site.set_firewall(name)


def test_the_problems_of_all_machines_come_at_once(site):
    site["n1"].shell(f'systemd-run --unit=etcd python3 -c "{LISTEN}"')
    site["n1"].wait_for("ss -ltn", ":2379")
    site["n2"].shell("mv /etc/sudoers.d/90-cloud-init-users /root")
    site["app"].shell("echo 'System is booting up.' >/run/nologin")
    site["p1"].shell("mount -t tmpfs -o size=100m tmpfs /opt")
    site.laptop.shell("cp -a certs kept && clientctl setup --node n3=203.0.113.13")
    said = failures(site.laptop.attempt(DELIVER.command))
    assert re.match(r"port 2379 is in use by python3 \(process \d+\)", said["n1"])
    assert said["n2"].startswith("sudo: a password is required; give the user passwordless sudo")
    assert said["n3"].startswith("no interface has the address 203.0.113.13 (it has 10.0.1.13)")
    assert said["p1"].startswith("it has 100 MiB free")
    assert re.match("System is booting up.*; try again when it has booted", said["app"])
    site["n1"].shell("systemctl stop etcd")
    site["n2"].shell("mv /root/90-cloud-init-users /etc/sudoers.d")
    site["app"].shell("rm /run/nologin")
    site["p1"].shell("umount /opt")
    site.laptop.shell("rm -r certs && mv kept certs")


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        (
            "clientctl setup --ssh-user root",
            'rather than the user "root"; run `clientctl setup --ssh-user ubuntu`',
        ),
        ("chmod 644 ~/cluster.pem", f"run `chmod 600 {HOME}/cluster.pem`"),
        (
            "printf 'Host 203.*\\n ProxyJump 127.0.0.1:9' >~/.ssh/config",
            "connect to host 127.0.0.1 port 9: Connection refused",
        ),
        (
            "sed -i /^ssh-key/d certs/cluster.toml && eval $(ssh-agent) && trap 'ssh-agent -k >&2' EXIT && "
            "for n in 1 2 3 4 5 6 7; do ssh-keygen -qt ed25519 -N '' -f kept/key$n; done && "
            "ssh-add -q kept/key?",
            "name the right key with `clientctl setup --ssh-key FILE`",
        ),
    ],
    ids=["root", "key-mode", "jump-host", "many-keys"],
)
def test_a_login_that_fails_names_its_cause(site, cause, words):
    done = site.laptop.attempt(f"cp -a certs kept; {{ {cause}; }} >&2; {DELIVER.command}")
    site.laptop.shell("rm -rf certs kept/key* ~/.ssh/config && mv kept certs && chmod 600 ~/cluster.pem")
    assert words in failures(done)["n1"]


def test_a_laptop_whose_clock_is_ahead_is_told_and_recovers(site):
    site.laptop.shell(f"rm -r certs && faketime '1 hour' {SETUP.command}")
    said = failures(site.laptop.attempt(f"faketime '1 hour' {DELIVER.command}"))
    assert list(said) == ["(this computer)"]
    assert said["(this computer)"].startswith("its clock is 60 minutes ahead of the machines' clocks")
    assert "corrected their start" in site.laptop.attempt("clientctl setup").stderr


def test_a_laptop_that_cannot_build_changes_no_machine(site):
    done = site.laptop.attempt(f"CONDA_CHANNEL_ALIAS=file:///srv/nothing {DELIVER.command}")
    assert re.search(
        "^n3: FAILED: .*cannot get Python from file:///srv/nothing", done.stdout, re.MULTILINE
    ), done
    each(lambda name: site[name].shell("! test -e /opt/raftd"), FIVE)


def test_a_release_that_is_half_sent_changes_no_machine(site):
    status, shown = site.in_terminal(DELIVER.command, {"n1: sent 16 ": "\x03"})
    assert (status, "compiling" in shown, "Traceback" in shown) == (130, True, False), shown
    for name in FIVE:
        site[name].wait_for("pgrep --count --full 'python3 -[I]'", "0")
        site[name].shell("! test -e /opt/raftd && ! ls /var/cache | grep raftd")


def test_the_guide_works_with_settings_for_interactive_use(site):
    site.laptop.write(f"{HOME}/.ssh/config", JUMP + INTERACTIVE)
    site.trust_host_keys()
    site["n1"].shell("sed -i '1i printf Welcome' ~/.bashrc", as_user=True)
    before = each(site.logins, NODES[:2])
    done = site.laptop.attempt(DELIVER.command)
    assert (done.returncode, DELIVER.accepts(done.stdout)) == (0, True), done
    assert "building" not in done.stderr, "the laptop has kept the release"
    assert "(compiled)" in site["n1"].shell("! command -v cc && raftd --version")
    assert each(site.logins, NODES[:2]) == [count + 1 for count in before]
    site.follow(USE)
    site.laptop.shell("rm ~/.ssh/config")
    (forward,) = re.findall(r"ssh .* -L .*", done.stderr)
    (page,) = re.findall(r"http://\S+", done.stderr)
    curl = f"curl --silent --fail --retry 20 --retry-connrefused {page}"
    assert "<title>" in site.laptop.shell(f"{forward} >/dev/null 2>&1 & {curl}; kill $!")


def test_clientctl_finds_the_machines_settings(site):
    get = "/usr/local/bin/clientctl get app/greeting --print-value-only"
    assert site["app"].shell(f"sudo {get} && env -i {get}", as_user=True) == "hello\n" * 2
    assert "permission denied" in site["app"].attempt("clientctl put other 1", as_user=True).stderr
    assert "join the group raftd" in site["n1"].attempt(get, as_user=True).stderr


def test_only_the_chosen_machine_has_the_cas_keys(site):
    def keys(name):
        return site[name].shell("find /etc/raftd /var/cache -name '*-ca.key' -printf '%m\\n'")

    assert each(keys, FIVE) == ["", "", "", "600\n" * 3, ""]
    assert site["p1"].shell("find /etc/raftd/renewal -name '*.key' -not -name '*-ca.key'") == ""
    ssh = "ssh -i /etc/raftd/renewal/.ssh/key -o UserKnownHostsFile=/etc/raftd/renewal/.ssh/known_hosts"
    assert "uid=" not in site["p1"].attempt(f"{ssh} {USER}@10.0.1.11 id").stdout
    assert site.laptop.shell(DELIVER.command) == "".join(f"{name}: up to date\n" for name in FIVE)


def test_services_and_renewal_do_without_the_machines_python(site):
    each(lambda name: site[name].shell("mv /usr/bin/python3 /usr/lib/python3.* /root"), FIVE)
    site.reboot(FIVE)
    site["app"].wait_for("clientctl get app/greeting", "hello")
    before = site["n3"].shell("cat /etc/raftd/tls/server.crt")
    site["p1"].shell("systemctl start raftd-renewal")
    assert site["n3"].shell("cat /etc/raftd/tls/server.crt") != before
    each(lambda name: site[name].shell("mv /root/python3 /usr/bin && mv /root/python3.* /usr/lib"), FIVE)


def test_doctor_finds_what_a_reboot_or_a_month_would_show(site):
    site["n2"].shell("systemctl disable raftd@n2")
    site.set_firewall("n3", "ip saddr 10.0.1.11 tcp dport 2379 reject with tcp reset; tcp dport 2380 accept")
    site["p1"].attempt("systemctl start raftd-renewal")
    site.reboot(["p1"])
    said = site.laptop.attempt("clientctl doctor").stdout
    assert "n2: raftd@n2 is not enabled" in said
    assert re.search(r"p1: its last certificate renewal failed \(.*could not deliver .*/n3 .*timed out", said)
    assert "n1 cannot reach n3 on port 2379 (connection refused)" in said
    assert "n2, p1 cannot reach n3 on port 2379 (no answer)" in said
    assert "this machine: raftd@n2 is not enabled" in site["n2"].attempt("clientctl doctor").stdout
    site.set_firewall("n3", "")
    site["n1"].shell("systemctl restart raftd@n1")
    site["n1"].wait_for("journalctl -u raftd@n1", "10.0.1.13:2380: no answer, not even a refusal")
    site.set_firewall("n3")
    assert "n2: enabled raftd@n2" in site.laptop.shell("clientctl deliver")
    site.check_that_all_is_well()


def test_a_long_lifetime_takes_the_place_of_the_renewal(site):
    assert "deleted the CA keys" in site.laptop.shell("clientctl setup --renew-on ''; clientctl deliver")
    assert "raftd-renewal" not in site["n1"].shell(f"cat {HOME}/.ssh/authorized_keys")
    assert "because nothing renews its certificates" in site.laptop.attempt("clientctl doctor").stdout
    site.laptop.shell("clientctl setup --lifetime 365d && clientctl deliver")
    site.check_that_all_is_well()


def test_machines_return_after_two_months_at_other_addresses(site):
    each(lambda name: site[name].halt(), FIVE)
    site.laptop.shell("faketime '2 months ago' clientctl certs extend --days 30")
    for name in FIVE:
        for file in site.laptop.path(f"/checkout/certs/{name}").glob("*.crt"):
            site[name].write(f"/etc/raftd/tls/{file.name}", file.read_text())
    each(lambda name: site[name].boot(), FIVE)
    for name in SERVERS:
        site[name].wait_for("journalctl --boot", "expired")
    assert "raftd@n1 has failed: " in site.laptop.attempt("clientctl doctor").stdout
    site.give_public_addresses(offset=30)
    flags = " ".join(f"--ssh {name}=203.0.113.{int(site[name].address.split('.')[-1]) + 30}" for name in FIVE)
    site.laptop.shell(f"clientctl setup {flags} && clientctl deliver")
    site.follow(USE[1:])
