#!/usr/bin/env bash
# Sets up one instance of the EC2 cluster at its first boot: software, certificates and data volume. Settings and services are left
# to the code that `clientctl deliver` uses. The user data of deploy/cloudformation.yaml runs this script as root from the unpacked
# release. Running it again restores what is missing.
#
#   setup.sh node   --name n1 --secret raftd/n1 --volume vol-… --members n1=ADDRESS,n2=ADDRESS,n3=ADDRESS [--signal URL]
#   setup.sh proxy  --name p1 --secret raftd/p1 --members n1=ADDRESS,…                                    [--signal URL]
#   setup.sh client --name client --secret raftd/client --proxies ADDRESS:PORT,… [--backup s3://…]        [--signal URL]
#
# --signal: URL to which the result is sent, for CloudFormation.
# --attach OWNER,ZONE,GIB: attach the volume, or its successor (attach-volume.sh). Without it, the stack attaches it.
# --priority NUMBER: the node's --leader-priority.
# --renew yes: the client renews all certificates.
# --auth yes: the client turns authentication on, with a user for itself that has the role root.
set -Eeuo pipefail
# By default, the AWS CLI asks for the instance's credentials once, and waits one second.
export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
release=$(cd "$(dirname "$0")/../.." && pwd)
readonly release
readonly configuration=/etc/raftd
readonly volume_wait_s=300
readonly package_attempts=10 package_pause_s=10
# A volume has this tag from its first file system on.
readonly formatted_tag=raftd-formatted
readonly reason_characters=500

readonly arguments=("$@")
role=${1:-}
shift || true
name='' secret='' volume='' signal='' attach='' renew=''
# Whether the data volume is the stack's own, and has never been used. Only then may the node found a cluster.
is_first_volume=True
is_untagged=False
while (($#)); do
    case $1 in
        --name | --secret | --volume | --members | --proxies | --backup | --signal | --attach | --priority | --renew | --auth)
            declare "${1#--}=${2:?"$1 needs a value"}"
            shift 2
            ;;
        *)
            echo "setup.sh: unknown option $1" >&2
            exit 2
            ;;
    esac
done

# Reports the result $1 (SUCCESS or FAILURE) with the reason $2 to CloudFormation, which completes or rolls back the stack.
signal_stack() {
    [[ $signal ]] || return 0
    # The reason becomes a JSON string.
    local reason=${2:0:reason_characters}
    reason=${reason//[\\\"[:cntrl:]]/ }
    # The URL expires some time after the stack was created; a later run does not need it.
    curl --silent --show-error --fail --retry 5 --max-time 30 --request PUT --header 'Content-Type:' \
        --data "{\"Status\": \"$1\", \"UniqueId\": \"$name\", \"Data\": \"$role\", \"Reason\": \"$reason\"}" "$signal" ||
        echo 'setup.sh: CloudFormation did not accept the signal; this matters only while the stack is being created' >&2
}

fail() {
    echo "setup.sh: $1" >&2
    exit 1
}

# Runs a package manager until it succeeds. At a first boot, another program may hold its lock, such as an update of the SSM agent.
retry() {
    local attempt
    for ((attempt = 1; attempt < package_attempts; attempt++)); do
        "$@" && return
        sleep "$package_pause_s"
    done
    "$@"
}

install_python() {
    local said
    said=$(dnf install --quiet --assumeyes python3.14 2>&1) && return
    echo "$said" >&2
    [[ $said == *'Unable to find a match'* ]] && dnf install --quiet --assumeyes python3.11
}

packages() {
    local needed
    if command -v dnf >/dev/null; then
        # An image that is older than Amazon's Python 3.14 gets 3.11.
        rpm --query --quiet python3.14 || rpm --query --quiet python3.11 || retry install_python
        needed=(e2fsprogs diffutils)
        [[ $role != proxy ]] || needed+=(nginx nginx-mod-stream)
        rpm --query --quiet "${needed[@]}" || retry dnf install --quiet --assumeyes "${needed[@]}"
        if [[ $role == proxy && $(getenforce 2>/dev/null) == Enforcing ]]; then
            echo 'setup.sh: SELinux is enforcing, and may deny NGINX its ports; use Amazon Linux 2023, or see docs/guides/proxy.md' >&2
        fi
    else
        needed=(python3-venv e2fsprogs curl)
        [[ $role != proxy ]] || needed+=(nginx-light libnginx-mod-stream)
        if ! dpkg --status "${needed[@]}" >/dev/null 2>&1; then
            retry apt-get update -qq
            retry env DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends "${needed[@]}"
        fi
    fi
}

# Formats the data volume, whose device is $1, if it has never held data.
format_volume() {
    local facts is_blank=False flags=()
    # Without --attach, the instance may not ask AWS about volumes.
    if [[ $attach ]]; then
        facts=$(aws ec2 describe-volumes --volume-ids "$volume" --output text \
            --query "Volumes[0].[!SnapshotId, !(Tags[?Key=='$formatted_tag'])]")
        read -r is_blank is_untagged <<<"$facts"
        [[ $is_untagged == True ]] || is_first_volume=False
    fi
    [[ $is_blank != True || $is_untagged != True ]] || flags=(--new)
    "$release/deploy/ec2/format-volume.sh" "$1" "${flags[@]}"
}

# Marks the data volume as used. The roles of an earlier template may not do that.
tag_volume() {
    local said
    if [[ $is_untagged == True ]] && ! said=$(aws ec2 create-tags --resources "$volume" --tags "Key=$formatted_tag,Value=yes" 2>&1); then
        [[ $said == *UnauthorizedOperation* ]] || fail "cannot tag $volume: ${said//$'\n'/ }"
        echo "setup.sh: may not tag $volume as formatted; update the stack to the current template" >&2
    fi
}

# Mounts the data volume at $1.
mount_volume() {
    local device=/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${volume/-/} waited=0 uuid line
    until [[ -b $device ]]; do
        ((waited++ < volume_wait_s)) ||
            fail "$volume was not attached within $volume_wait_s s ($device is missing); attach it, then run this again"
        sleep 1
    done
    format_volume "$device"
    mkdir -p "$1"
    # nofail: the machine still boots if its volume is missing, so that an operator can log in. raftd does not start then
    # (see AssertPathIsMountPoint below).
    uuid=$(blkid --probe --match-tag UUID --output value "$device")
    line="UUID=$uuid $1 ext4 noatime,nofail 0 2"
    if ! grep --quiet --fixed-strings "$line" /etc/fstab; then
        # Of two lines for one directory systemd takes the first: the volume that was there before.
        sed --in-place "\\#^UUID=[^ ]* $1 #d" /etc/fstab
        echo "$line" >>/etc/fstab
    fi
    # By device: with nofail, mount succeeds without mounting anything if udev does not know the UUID yet.
    mountpoint --quiet "$1" || mount --options noatime "$device" "$1"
    # The volume may have been enlarged.
    resize2fs "$device" || echo "setup.sh: the file system on $device keeps its size" >&2
}

# Mounts the node's data volume, and marks a first, unused one as that of a new cluster.
prepare_volume() {
    local owner zone gib first=$volume state=/var/lib/raftd
    if [[ $attach ]]; then
        IFS=, read -r owner zone gib <<<"$attach"
        volume=$("$release/deploy/ec2/attach-volume.sh" "$volume" "$owner" "$zone" "$gib")
    fi
    [[ $volume == "$first" ]] || is_first_volume=False
    mount_volume "$state"
    if [[ $is_first_volume == True && ! -e $state/$name && ! -e $configuration/$name.toml ]]; then
        install -d -m 700 -o raftd -g raftd "$state/$name"
        touch "$state/$name/NEW-CLUSTER"
        sync --file-system "$state"
    fi
    # After that file, which a repeated first boot would not create any more, and before the volume gets any data.
    tag_volume
    install -d "/etc/systemd/system/raftd@$name.service.d"
    cat >"/etc/systemd/system/raftd@$name.service.d/volume.conf" <<END
# Without its volume the node would start with an empty directory, and replace its member on the root volume.
[Unit]
RequiresMountsFor=$state
AssertPathIsMountPoint=$state
END
    systemctl daemon-reload
}

case $role in
    node | proxy | client) ;;
    *)
        echo "setup.sh: unknown role '$role'; it must be node, proxy or client" >&2
        exit 2
        ;;
esac
log=$(mktemp)
trap 'rm -f "$log"' EXIT
exec 3>&1
set +e
(
    set -e
    trap 'echo "setup.sh: line $LINENO failed" >&2' ERR
    packages
    "$release/deploy/ec2/install-release.sh"
    "$release/deploy/ec2/certificates.sh" install "$secret" "$renew"
    [[ $role != node ]] || prepare_volume
    /opt/raftd/venv/bin/python -I -m clientctl.tools.machines.ec2 boot "${arguments[@]}"
) 2>&1 >&3 | tee "$log" >&2
if ((PIPESTATUS[0])); then
    # A rollback destroys this instance and its log, so the reason has to say why.
    signal_stack FAILURE "$role $name: $(grep -vE '^(setup.sh: line [0-9]+ failed|\s*)$' "$log" | tail -n 1)"
    exit 1
fi
echo "setup.sh: $role $name is set up"
signal_stack SUCCESS "$role $name is set up"
