#!/usr/bin/env bash
# Makes a Debian package of a release's archive, for any Debian or Ubuntu with that processor. It needs dpkg-deb, but no root.
#
#   build.sh ARCHIVE DIRECTORY   write the package into DIRECTORY
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here program=build.sh
# shellcheck source=deploy/machine.sh
source "$here/../machine.sh"
(($# == 2)) || fail 'usage: build.sh ARCHIVE DIRECTORY' 2
umask 022
tree=$(mktemp -d)
readonly tree shipped=$tree/usr/lib/raftd documents=$tree/usr/share/doc/raftd
trap 'rm -rf "$tree"' EXIT

chmod 755 "$tree"
mkdir -p "$shipped" "$documents" "$tree"/{DEBIAN,etc/raftd/tls,usr/bin} "$2"
tar --extract --file "$1" --directory "$shipped" --strip-components=1
while read -r file target; do
    install -D -m 644 "$shipped/share/raftd/$file" "$tree$target"
done < <(system_files /usr/lib)
ln -s "${commands[@]/#//opt/raftd/venv/bin/}" "$tree/usr/bin"
ln -s ../../../lib/raftd/share/raftd/docs "$documents/manual"
cp "$shipped/copyright" "$documents"
gzip --best --no-name <"$here/../../CHANGELOG.md" >"$documents/changelog.gz"

read -r name processor <"$shipped/release"
declare -A architectures=([x86_64]=amd64 [aarch64]=arm64)
cat "$here/control" - >"$tree/DEBIAN/control" <<END
Version: ${name%-*}-1
Architecture: ${architectures[$processor]}
Installed-Size: $(du --summarize --apparent-size --block-size=1K "$tree" | cut -f1)
END
install -m 755 "$here"/{postinst,prerm,postrm} "$tree/DEBIAN"
echo "$needrestart" >"$tree/DEBIAN/conffiles"
(cd "$tree" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$tree/DEBIAN/md5sums"
# xz takes many times as long to pack and to unpack, and not every tool reads zstd.
dpkg-deb --root-owner-group -Zgzip -z6 --build "$tree" "$2" >/dev/null
