# Installs, runs, upgrades, removes and purges /check/purlin.deb, as an operator would, and then
# installs /check/purlin.tar.gz.
# clean_root.rs runs this as root in a container whose PID 1 is systemd.
set -eu
export HOME=/root PURLIN_TOKEN_FILE=/check/n2/token

fail() {
    echo "FAILED: $1"
    journalctl --no-pager --lines 60 --unit purlin
    exit 1
}

# check PROMISE CONDITION
check() {
    eval "$2" >/dev/null || fail "$1"
    echo "ok: $1"
}

# eventually PROMISE CONDITION
eventually() {
    for _ in $(seq 600); do
        if eval "$2" >/dev/null 2>&1; then
            echo "ok: $1"
            return
        fi
        sleep 0.2
    done
    fail "$1"
}

property() { systemctl show --value --property "$1" purlin; }
n2_sees_n1() { purlin --node 127.0.0.1:4901 members | grep -E "^n1 .*\b$1\b"; }

dpkg --install /check/purlin.deb
check "the installed files match their checksums" '[ -z "$(dpkg --verify purlin)" ]'
check "systemd-analyze accepts the unit" '[ -z "$(systemd-analyze verify --man=no purlin.service 2>&1)" ]'
check "the installation starts nothing" '[ "$(property ActiveState)" = inactive ]'
check "a start without credentials fails" '! systemctl start purlin 2>/dev/null'
systemctl stop purlin

# The commands in the comment of the configuration file.
sed -n 's/^#   //p' /etc/purlin/purlin.toml | sh -e
mkdir /check/n2
cp /etc/purlin/token /check/n2/
check "the node serves as soon as the start returns" 'purlin members'
check "the node runs as its own user" '[ "$(stat -c %U "/proc/$(property MainPID)")" = purlin ]'

printf '\n[exec]\nenabled = true\n' >>/etc/purlin/purlin.toml
# The program below needs longer than this timeout, so the node must extend it.
mkdir /etc/systemd/system/purlin.service.d
printf '[Service]\nTimeoutStopSec=2\n' >/etc/systemd/system/purlin.service.d/short.conf
systemctl daemon-reload
systemctl restart purlin

# A second node, outside the unit, observes the first.
purlin cert issue n2 --ca /etc/purlin/ca --out /check/n2
systemd-run --quiet --unit n2 --property Type=notify \
    purlin node --config /etc/purlin/purlin.toml --data /check/n2 --name n2 --join 127.0.0.1:7400 \
    --cluster-bind 127.0.0.1:7401 --http-bind 127.0.0.1:4901 --set exec.enabled=false \
    --set tls.cert=/check/n2/node.pem --set tls.key=/check/n2/node.key
eventually "the status counts the members" '[ "$(property StatusText)" = "n1: 2 of 2 members alive" ]'
eventually "another node sees the node" 'n2_sees_n1 alive'

pid=$(property MainPID)
systemctl reload purlin
eventually "a reload reads the credentials again" 'journalctl --unit purlin | grep SIGHUP'

dpkg --install /check/purlin.deb
check "an upgrade leaves the node running" '[ "$(property MainPID)" = "$pid" ]'
check "an upgrade keeps the configuration" 'grep "enabled = true" /etc/purlin/purlin.toml'

install --directory --owner purlin /srv/outside
purlin run slow --grace 60s --cwd /var/lib/purlin -- sh -c '
    trap "sleep 6; touch finished; exit" TERM
    touch /srv/outside/file started
    while :; do sleep 0.1; done'
eventually "the node starts a program after its binary was replaced" '[ -e /var/lib/purlin/started ]'
check "a program cannot write outside the data directory" '[ ! -e /srv/outside/file ]'

systemctl stop purlin
check "a stop outlasts TimeoutStopSec and succeeds" '[ "$(property Result)" = success ]'
check "a stop leaves a program its grace period" '[ -e /var/lib/purlin/finished ]'
check "after a stop, the node has left and is not down" 'n2_sees_n1 left'

systemctl start purlin
purlin stop slow
pid=$(property MainPID)
kill -KILL "$pid"
eventually "a killed node restarts" '[ "$(property MainPID)" != "$pid" ] && systemctl is-active purlin'
eventually "the restarted node rejoins" '[ "$(property StatusText)" = "n1: 2 of 2 members alive" ]'
purlin drain n1 --force
eventually "a drained node stays stopped" '[ "$(property ActiveState)" = inactive ]'

systemctl start purlin
eventually "the node rejoins after a drain" 'n2_sees_n1 alive'
cp /usr/bin/purlin /usr/local/bin/observer
purlin() { observer "$@"; }
dpkg --remove purlin
check "a removal drains the node" 'n2_sees_n1 left'
check "a removal keeps the data and the credentials" '[ -e /var/lib/purlin/finished ] && [ -e /etc/purlin/node.key ]'

dpkg --purge purlin
check "a purge deletes the data" '[ ! -e /var/lib/purlin ]'
check "a purge deletes the credentials, except the authority" '[ "$(ls /etc/purlin)" = ca ]'
check "a purge disables the unit" '[ ! -L /etc/systemd/system/multi-user.target.wants/purlin.service ]'

# The commands of docs/operations/install.md for a system without dpkg.
unset -f purlin
userdel purlin
rm -r /etc/purlin
tar --extract --file /check/purlin.tar.gz --directory /usr/local --strip-components 1 --no-overwrite-dir
systemd-sysusers
install --directory --group purlin --mode 750 /etc/purlin
install --mode 644 /usr/local/share/doc/purlin/examples/purlin.toml /etc/purlin/
systemctl daemon-reload
hash -r
sed -n 's/^#   //p' /etc/purlin/purlin.toml | sh -e
check "a node from the archive serves" 'purlin --token-file /etc/purlin/token members'
echo "all checks passed"
