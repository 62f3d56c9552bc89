"""What people do to a running cluster after its first day, until they take it down.

The last release delivers it, and a client writes until a new directory takes it over.
"""

import re
import subprocess

import pytest

from docs.generators.console import DOCS, blocks, sections
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.fleet import each
from tests.e2e.machines.load import Load
from tests.e2e.machines.site import ADDRESSES, FIVE, HOME, INSTALL, Site
from tests.support.programs import LAST

pytestmark = ON_MACHINES

MAKE, SETUP, _, *USE = INSTALL["Five machines"]
WITHOUT_BACKUP = SETUP.command.replace("--backup /var/lib/raftd-backup", "")
DELIVER = "clientctl deliver"
PROXY = sections("guides/proxy.md")
UP_TO_DATE = "".join(f"{name}: up to date\n" for name in FIVE)
INSTANCES = ("proxyd@5401", "proxyd@5402")


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Site(fleet, images)
    made.launch(FIVE)
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.load = Load(made["app"], tmp_path_factory.mktemp("site"), "app/load/")
    yield made
    made["app"].cut_power()
    made.load.stop()


def state(site):
    """Return all files of the configuration, and the invocations of the services."""
    line = "find /etc/raftd -type f | sort | xargs sha256sum; "
    line += "systemctl show -p InvocationID 'raftd*' 'proxyd*' | sort"
    return each(lambda name: site[name].shell(line), FIVE)


def refusal(site, line):
    before, done = state(site), site.laptop.attempt(line)
    assert (done.returncode, state(site)) == (3, before), done
    return done.stdout + done.stderr


def release_of(machine):
    return machine.shell("readlink /opt/raftd/venv")


def test_a_cluster_of_the_last_release_is_adopted_without_a_question(site):
    site.follow([MAKE])
    old = f"export PYTHONPATH={site.check_out_release(LAST)}"
    site.laptop.shell(f"{old}; {WITHOUT_BACKUP} && {DELIVER} --enable-auth")
    site.load.start()
    status, shown = site.in_terminal(DELIVER, {"Continue?": "n\n"})
    report = UP_TO_DATE.splitlines()
    assert (status, shown.splitlines()[-len(report) :]) == (0, report), shown
    assert site.laptop.shell(DELIVER) == UP_TO_DATE
    assert "No backup is set up" in site.follow(USE)


def test_an_upgrade_from_that_release(site):
    before = release_of(site["n1"])
    assert site.follow(sections("guides/operate.md")["Upgrade"]).count("restarted") == 4
    assert release_of(site["n1"]) != before
    site["app"].wait_for("clientctl doctor", "All is well")
    site["n1"].write("/etc/sudoers.d/path", 'Defaults secure_path="/usr/sbin:/usr/bin"\n', 0o440)
    site["n1"].shell("sudo clientctl member list && sudo raftd-bench disk /var/lib/raftd", as_user=True)
    site.load.check()


def test_the_plan_changes_nothing_and_is_what_runs(site):
    edit, preview, deliver = INSTALL["See the plan"]
    site.laptop.shell(f"clientctl setup --backup /var/lib/raftd-backup && {DELIVER}")
    before = state(site)
    site.follow([edit, preview])
    assert state(site) == before
    site.follow([deliver])


def test_a_lower_limit_of_the_backup_is_asked_about(site):
    site["p1"].wait_for("ls /var/lib/raftd-backup", "size-limit")
    site.laptop.shell("""cp -a certs lower && sed -i '1i backup-max-size = "20kB"' lower/cluster.toml""")
    before = state(site)
    status, shown = site.in_terminal(
        f"clientctl setup --dir lower && {DELIVER} --dir lower", {"Continue?": "n\n"}
    )
    assert (status, state(site)) == (3, before), shown
    assert re.search(r"! p1: change the backup's size limit from its default of .* to 20kB", shown), shown


def test_a_second_setup_changes_nothing(site):
    said = refusal(site, f"mkdir -p ~/second && cd ~/second && {WITHOUT_BACKUP} && {DELIVER} --enable-auth")
    assert "has different CAs from" in said
    assert "the backup is /var/lib/raftd-backup on p1 there, and absent here" in said
    assert "has different CAs from" in refusal(site, "cd ~/second && clientctl teardown --yes")


def test_a_spare_copy_of_the_settings_is_not_a_node(site):
    done = site.laptop.attempt(f"cp certs/n1/n1{{,.old}}.toml && {DELIVER} && rm certs/n1/n1.old.toml")
    assert (done.stdout, "n1.old.toml will not be delivered" in done.stderr) == (UP_TO_DATE, True)


def test_an_older_copy_changes_nothing_even_while_another_delivery_runs(site):
    site.laptop.shell(f"clientctl setup --admin alice && {DELIVER} --yes")
    site.laptop.shell("cp -aT certs ~/copy && clientctl setup --dir ~/copy && clientctl setup --remove alice")
    before = state(site)
    status, shown = site.in_terminal(DELIVER, {"Continue?": "n\n"})
    assert (status, "! (cluster): revoke alice" in shown, state(site)) == (3, True, before), shown

    def confirm_after_a_colleague_has_tried():
        assert "is locked by" in refusal(site, f"{DELIVER} --dir ~/copy --wait 1s")
        return "y\n"

    assert site.in_terminal(DELIVER, {"Continue?": confirm_after_a_colleague_has_tried})[0] == 0
    assert "this directory is older" in refusal(site, f"{DELIVER} --dir ~/copy")
    assert "this directory is older" in site.laptop.attempt("clientctl doctor --dir ~/copy").stdout


def test_doctor_finds_the_machines_that_are_not_renewed(site):
    site["p1"].shell("rm -r /etc/raftd/renewal/app")
    site["n2"].shell("sed -i /raftd-renewal/d ~/.ssh/authorized_keys", as_user=True)
    # Each login shell of a client machine has this variable.
    site.laptop.write("/etc/raftd/clientctl.toml", "")
    said = site.laptop.attempt("CLIENTCTL_CONFIG_FILE=/etc/raftd/clientctl.toml clientctl doctor").stdout
    site.laptop.run("rm", "-r", "/etc/raftd")
    assert re.findall(r"(\w+): its certificates will expire", said) == ["app", "n2"], said
    site.laptop.shell(DELIVER)
    site.check_that_all_is_well()


def test_a_replaced_node_gets_the_release_of_the_others(site):
    site.laptop.shell("echo '# pulled' >>raftd/main.py")
    site.launch(["n3"])
    site.laptop.shell(DELIVER)
    assert len({site[name].shell("readlink /opt/raftd/venv") for name in FIVE}) == 1
    site.check_that_all_is_well()


def test_a_client_that_is_cut_off_fails_the_delivery(site):
    site["app"].shell("sed -i s/server-ca.crt/client.crt/ /etc/raftd/clientctl.toml")
    done = site.laptop.attempt(f"{DELIVER} --wait 10s")
    site["app"].shell("sed -i /^cacert/s/client.crt/server-ca.crt/ /etc/raftd/clientctl.toml")
    assert (done.returncode, "app: FAILED: it cannot reach the cluster" in done.stdout) == (3, True), done


def test_nginx_is_installed_and_outlasts_a_proxyd(site):
    p1 = site["p1"]
    p1.shell("dpkg --purge $(dpkg-query --show --showformat '${Package} ' '*nginx*')")
    assert "installed NGINX" in site.follow(PROXY["Turn NGINX on"])
    p1.shell("apt-get install --yes --reinstall nginx nginx-common")  # as an update does
    assert (p1.shown("nginx", "ActiveState"), p1.shown("nginx", "UnitFileState")) == ("inactive", "masked")
    assert "permission denied" in site["app"].attempt("clientctl put other 1").stderr
    for unit in INSTANCES:
        p1.shell(f"systemctl kill --signal=KILL {unit}; systemctl stop {unit}")
        site.load.check()
        assert f"p1: {unit} " in site.laptop.attempt("clientctl doctor").stdout
        assert f"p1: started {unit}\n" in site.laptop.shell(DELIVER)
    p1.wait_for("journalctl -u raftd-nginx", site["app"].address)
    site.check_that_all_is_well()


def test_the_address_serves_throughout_an_upgrade(site):
    """Unlike the library, curl does not try again."""
    curl = "curl -sS --cacert server-ca.crt --cert client.crt --key client.key https://10.0.1.10:5379/version"
    line = f"cd /etc/raftd/tls; until read -t 0.2; do {curl} >/run/version; echo $?; done"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(site["app"].typing(line), **pipes) as probes:
        done = site.laptop.attempt(f"{DELIVER} --upgrade")
        statuses = probes.communicate("\n")[0].split()
    assert "restarted proxyd@5401; restarted proxyd@5402; restarted raftd-backup" in done.stdout, done
    assert set(statuses) == {"0"}, statuses
    site.load.check()


def test_nginx_is_turned_off_and_on_beside_another_site(site):
    p1 = site["p1"]
    other = "find /etc/nginx -type f | sort | xargs sha256sum; cat /run/nginx.pid; curl -sSf localhost"
    p1.shell("mv /etc/nginx/sites-enabled/default /etc/nginx/sites-enabled/other")
    p1.shell("systemctl unmask nginx && systemctl enable --now nginx")
    before = p1.shell(other)
    site.follow(PROXY["Turn NGINX off"])
    assert "started proxyd@5403" in site.laptop.shell(f"clientctl setup --nginx 3 && {DELIVER}")
    said = site.laptop.shell(f"clientctl setup --nginx 2 && {DELIVER}")
    assert "stopped proxyd@5403; reloaded raftd-nginx" in said
    assert p1.shell(other) == before
    site.reboot(["p1"])
    site.check_that_all_is_well()
    assert site.laptop.shell(DELIVER) == UP_TO_DATE
    p1.shell("curl -sSf localhost && systemctl mask --now nginx")
    site.load.check()


def change_public_addresses(site, offset):
    site.give_public_addresses(offset)
    flags = " ".join(f"--ssh {name}=203.0.113.{ADDRESSES[name] + offset}" for name in FIVE)
    site.laptop.shell(f"clientctl setup {flags}")


def test_a_known_machine_is_recognized_at_a_new_address(site):
    site.laptop.shell("rm ~/.ssh/known_hosts")
    change_public_addresses(site, offset=30)
    assert site.laptop.shell(DELIVER) == UP_TO_DATE
    said = site.laptop.attempt(f"cp ~/cluster.pem.pub certs/app/known-host-keys; {DELIVER}").stdout
    assert re.findall(r"(\w+): FAILED: Host key verification failed", said) == ["app"], said
    site["app"].shell("sed -i '1i exec sh' ~/.bashrc", as_user=True)
    status, shown = site.in_terminal(f"{DELIVER} --dry-run", {"continue connecting": "yes\n"})
    site["app"].shell(f"sed -i 1d {HOME}/.bashrc")
    assert (status, "starts another shell" in shown) == (3, True), shown
    site.laptop.shell("rm certs/app/known-host-keys")
    change_public_addresses(site, offset=0)
    site.trust_host_keys()


def test_the_cas_are_replaced_as_the_guide_says(site):
    guide = (DOCS / "reference/security.md").read_text().partition("### Replace the CAs")[2]
    function = re.search(r"(?ms)^    append\(\) \{.*?^    \}", guide)[0]
    steps = re.findall(r"(?m)^\d\. Run `(.+?)`, and deliver from `(\w+)`", guide)
    assert len(steps) == 3
    site["app"].shell("cp -a /etc/raftd/tls /root/stolen")
    site.laptop.shell(f"clientctl setup --renew-on '' && {DELIVER}")
    site.laptop.shell(re.search(r"(?m)^    mkdir .*", guide)[0].replace("OLD", "certs"))
    for command, directory in steps:
        line = f"{command} && {DELIVER} --dir {directory} && sleep 10"
        said = site.laptop.shell(f"exec 2>&1; {function}\n{line.replace('OLD', 'certs')}")
        assert "--enable-auth" not in said
        site.load.check()
    site.laptop.shell(f"rm -r certs && mv NEW certs && clientctl setup --renew-on p1 && {DELIVER}")
    site.check_that_all_is_well()
    site.load.check()
    put = "clientctl --cert {0}/client.crt --key {0}/client.key put app/key value"
    site["app"].shell(put.format("/etc/raftd/tls"))
    assert "certificate" in site["app"].attempt(put.format("/root/stolen")).stderr


def test_a_rebuilt_directory_compiles_as_the_machines_do(site):
    page = (DOCS / "reference/installation.md").read_text()
    command = re.search(r"(?ms)^clientctl setup --rebuild-from.*?[^\\]$", page)[0]
    assert "Warning" not in site.laptop.shell(f"{command} --dir rebuilt 2>&1")
    site.laptop.shell("! test -e rebuilt/.pure && rm -r rebuilt")


def test_a_new_directory_takes_over_on_request(site):
    site.load.stop()
    site.laptop.shell(f"rm -r certs && {SETUP.command} --nginx && {DELIVER} --take-over")
    site.follow(USE[1:])


def test_the_cluster_is_taken_down_and_returns_with_its_data(site):
    keeping, _ = blocks("guides/install.md")["Take the cluster down"]
    assert "--yes" in refusal(site, "clientctl teardown")
    site.follow(keeping)
    traces = f"ss -Hltn 'sport != 22'; find /etc/raftd -name '*.key'; grep raftd {HOME}/.ssh/*; ls /opt"
    assert each(lambda name: site[name].shell(traces), FIVE) == [""] * len(FIVE)
    site.laptop.shell(DELIVER)
    site.follow(USE[1:])


def test_the_installer_purges_the_renewals_key_and_names_the_backup(site):
    for name in ("install.sh", "machine.sh"):
        site["n3"].write(f"/root/{name}", site.laptop.shell(f"cat deploy/{name}"), 0o755)
    said = site["n3"].shell(
        "mkdir /var/lib/raftd-backup; /root/install.sh --uninstall --purge; rmdir /var/lib/raftd-backup"
    )
    assert "kept the backup in /var/lib/raftd-backup" in said
    assert "raftd" not in site["n3"].shell(f"cat {HOME}/.ssh/authorized_keys")


def test_data_and_backup_are_deleted_on_request(site):
    site.follow(INSTALL["Take the cluster down"])
    traces = (
        "find /etc /opt /usr/bin /usr/local /var/lib -name '*raftd*' -o -name 'proxyd*' -o -name clientctl"
    )
    assert each(lambda name: site[name].shell(traces), FIVE) == [""] * len(FIVE)
    assert "n1: bootstrap a new cluster" in site.laptop.shell(f"{DELIVER} --dry-run")
