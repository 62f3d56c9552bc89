#!/usr/bin/env bash
# Attaches a node's data volume to this instance, and prints its ID. If the volume no longer exists, its successor is attached,
# which is created if necessary; the node then gets its data from the other members.
#
#   attach-volume.sh VOLUME OWNER ZONE GIB     OWNER is STACK-NAME, the tag that lets this instance use the volume
set -Eeuo pipefail
shopt -s inherit_errexit
readonly first=${1:?} owner=${2:?} zone=${3:?} gib=${4:?}
readonly patience_s=600 pause_s=5
instance=$(</var/lib/cloud/data/instance-id)

# Prints "ID STATE INSTANCE" of the volume that the filter $1 selects. With a filter, a volume that is gone yields nothing,
# while any error, which must not be mistaken for that, ends the script.
describe() {
    aws ec2 describe-volumes --filters "$1" --output text \
        --query "Volumes[?State!='deleting' && State!='deleted' && State!='error'].[VolumeId,State,Attachments[0].InstanceId]"
}

found=$(describe "Name=volume-id,Values=$first")
[[ $found ]] || found=$(describe "Name=tag:raftd-replaces,Values=$first")
read -r volume _ <<<"$found"
if [[ ! $volume ]]; then
    tags="{Key=Name,Value=$owner-data},{Key=raftd-owner,Value=$owner},{Key=raftd-replaces,Value=$first}"
    volume=$(aws ec2 create-volume --availability-zone "$zone" --size "$gib" --volume-type gp3 --encrypted --kms-key-id alias/aws/ebs \
        --tag-specifications "ResourceType=volume,Tags=[$tags]" --query VolumeId --output text)
    echo "attach-volume.sh: $first is gone; created $volume" >&2
fi
# The previous instance holds the volume until it has terminated. It is never detached by force: that instance may still write.
for ((waited = 0; waited < patience_s; waited += pause_s)); do
    found=$(describe "Name=volume-id,Values=$volume")
    read -r _ state holder <<<"$found"
    if [[ $holder == "$instance" ]] ||
        { [[ $state == available ]] && aws ec2 attach-volume --volume-id "$volume" --instance-id "$instance" --device /dev/sdf >/dev/null; }; then
        echo "$volume"
        exit
    fi
    sleep "$pause_s"
done
echo "attach-volume.sh: $volume could not be attached within $patience_s s; its state is $state, and its instance $holder" >&2
exit 1
