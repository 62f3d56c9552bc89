#!/usr/bin/env bash
# Creates an ext4 file system on an empty data volume. A volume with an ext4 file system is left as it is. One that holds
# anything else is refused, with status 1.
#
#   format-volume.sh DEVICE                format DEVICE if it is empty
#   format-volume.sh DEVICE --new          also if it reads as random bytes; AWS has said that it was never formatted
#   format-volume.sh DEVICE --overwrite    format DEVICE and destroy what it holds; refused while it is mounted
#
# A volume is empty if these parts read as zeros:
# - the first 256 MiB: partition tables; LVM, LUKS, RAID and ZFS labels; superblocks, with the first backups of ext4
#   (at 128 MiB) and btrfs (at 64 MiB);
# - the last 64 MiB: the backup GPT, ZFS labels, RAID metadata that is kept at the end of a disk;
# - 1 MiB at every 64th part of the volume: XFS allocation groups, and data whose metadata at both ends is lost.
# blkid is not asked whether a volume is empty: it does not recognize a file system with a damaged superblock either.
#
# A new encrypted EBS volume reads as random bytes, so its contents cannot prove that it is empty. They can disprove it: with
# --new, a volume is still refused if it has a known signature, a partition table, or a backup of an ext4 superblock.
set -Eeuo pipefail
readonly mib=$((1024 * 1024))
readonly head=$((256 * mib)) tail=$((64 * mib)) sample=$mib samples=64

fail() {
    echo "format-volume.sh: $1" >&2
    exit "${2:-1}"
}

# Succeeds if $2 bytes from offset $1 on are zeros.
is_zero() {
    local status=0
    cmp --silent --ignore-initial="$1:0" --bytes="$2" "$device" /dev/zero || status=$?
    ((status < 2)) || fail "cannot read $device at byte $1, so it was not formatted; check the volume and the kernel log"
    return "$status"
}

is_empty() {
    local size part
    # An image file serves as well as a block device.
    size=$(blockdev --getsize64 "$device" 2>/dev/null || stat --dereference --format=%s "$device")
    if ((size <= head + tail)); then
        is_zero 0 "$size"
        return
    fi
    # The long part comes last.
    is_zero $((size - tail)) "$tail" || return
    for ((part = 1; part < samples; part++)); do
        is_zero $((size / samples * part / mib * mib)) "$sample" || return
    done
    is_zero 0 "$head"
}

# Succeeds if an ext4 superblock begins at byte $1. Random bytes may have its magic number, so two fields that are always small
# are checked too: the logarithm of the block size, and the revision.
is_superblock() {
    local fields
    read -r -a fields < <(od --address-radix=n --format=x4 --endian=little --output-duplicates --width=80 \
        --skip-bytes="$1" --read-bytes=80 "$device" 2>/dev/null) || return 1
    [[ ${fields[14]:-} == ????ef53 && ${fields[6]} == 0000000? && ${fields[19]:-} == 0000000? ]]
}

has_known_contents() {
    local group
    [[ ! $type && $(blkid --probe --match-tag PTTYPE --output value "$device") != @(gpt|dos|PMBR) ]] || return 0
    # The block groups that have a backup, with blocks of 4 KiB and of 1 KiB.
    for group in 1 3 5 7 9 25 27; do
        if is_superblock $((group * 128 * mib)) || is_superblock $((group * 8 * mib + 1024)); then
            return 0
        fi
    done
    return 1
}

readonly device=${1:-} option=${2:-}
[[ $device && ($# -eq 1 || ($# -eq 2 && $option == --@(new|overwrite))) ]] || fail 'usage: format-volume.sh DEVICE [--new | --overwrite]' 2
[[ -e $device ]] || fail "$device does not exist; attach the volume first"
if [[ $option != --overwrite ]]; then
    # A volume that cannot be read has no signature either.
    head --bytes="$mib" "$device" >/dev/null || fail "cannot read $device, so it was not formatted; check the volume and the kernel log"
    type=$(blkid --probe --match-tag TYPE --output value "$device") || true
    [[ $type != ext4 ]] || exit 0
    { [[ $option ]] && ! has_known_contents; } || is_empty || fail "$device holds ${type:-data} but no intact ext4 file system, so it was not formatted;\
 repair it (e2fsck -b 32768 $device), or destroy what it holds: $0 $device --overwrite"
fi
# -F: also without a terminal, and on a whole disk. mkfs.ext4 still refuses a mounted device.
mkfs.ext4 -q -F -m 0 -L raftd "$device"
echo "format-volume.sh: created an ext4 file system on $device"
