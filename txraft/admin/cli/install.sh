#!/bin/sh
# Installs the server of this directory on Debian 12 or newer, and starts it. It replaces nothing that is installed.
# Run it as root, with a checkout of txraft beside this directory, or name the checkout: sh install.sh /src/txraft
set -eu
umask 022
# A plain `su` keeps the user's PATH.
export PATH="$PATH:/usr/sbin:/sbin"
fail() { echo "install.sh: $*" >&2; exit 1; }
checkout=$(realpath -m "${1:-$(dirname "$0")/../txraft}")
cd "$(dirname "$0")"

[ "$(id -u)" = 0 ] || fail "run this as root"
[ -d "$checkout/examples/deploy" ] || fail "$checkout is not a checkout of txraft; name one as the argument"
[ -e /etc/txraft ] || ! find . -name raft.state | grep . || fail "a server has run in $PWD; move its data_dir elsewhere"
if [ -e /etc/txraft ] && LC_ALL=C diff -rq -x __pycache__ . /etc/txraft | grep -v '^Only in /etc/txraft'; then
    fail "/etc/txraft differs from $PWD, and stays unchanged. To change the installed server, edit its files there"
fi

if [ ! -e /opt/txraft/bin/raftctl ]; then
    python3 -c 'import ensurepip' 2>/dev/null || { apt-get update; apt-get install -y python3-venv; }
    python3 -m venv /opt/txraft
    /opt/txraft/bin/pip install "${checkout}[sql,tls]"
fi
[ -e /usr/local/bin/raftctl ] || ln -s /opt/txraft/bin/raftctl /usr/local/bin/
/opt/txraft/bin/twistd raftcore --config raft.conf --check-config

# The server's user may read its configuration, and write only its data.
id txraft >/dev/null 2>&1 || useradd --system --home-dir /var/lib/txraft txraft
if [ ! -e /etc/txraft ]; then
    copy=$(mktemp -d /etc/txraft.XXXXXX)
    cp -RL . "$copy"
    chgrp -R txraft "$copy"
    chmod -R g=rX,o= "$copy"
    mv "$copy" /etc/txraft
fi
cd /etc/txraft
data_dir=$(runuser -u txraft -- /opt/txraft/bin/python -c 'from txraft.config.reading import load_config
print(load_config("raft.conf", machine_name=lambda name: None).data_dir)')
can_write() { runuser -u txraft -- test -w "$data_dir"; }
# Take over an empty directory of root, such as a new disk. Leave one with files alone: others may use it.
if [ ! -e "$data_dir" ] || { ! can_write && [ "$(stat -c %u "$data_dir")" = 0 ] && ! ls -A "$data_dir" | grep -qvx lost+found; }; then
    install -d -o txraft -g txraft -m 700 "$data_dir"
fi
# systemd itself makes the server's user the owner of /var/lib/txraft.
can_write || [ "$data_dir" = /var/lib/txraft ] || echo "install.sh: the user txraft can't write to $data_dir. If it holds" \
    "only this server's data, run chown -R txraft: on it. Otherwise, change data_dir in /etc/txraft/raft.conf" >&2

if [ ! -e /etc/systemd/system/txraft.service ]; then
    mkdir -p /etc/systemd/system/txraft.service.d
    path=$(printf %s "$data_dir" | sed 's/%/%%/g; s/["\\]/\\&/g')
    drop_in=/etc/systemd/system/txraft.service.d/data.conf
    [ -e $drop_in ] || printf '[Unit]\nRequiresMountsFor="%s"\n[Service]\nReadWritePaths="-%s"\n' "$path" "$path" > $drop_in
fi
for unit in txraft.service txraft-backup.service txraft-backup.timer; do
    [ -e "/etc/systemd/system/$unit" ] || cp "$checkout/examples/deploy/$unit" /etc/systemd/system/
done
systemctl enable --now txraft txraft-backup.timer
