#!/usr/bin/env bash
# Makes the cause of each alert on a cluster of its own, and waits until the alert fires and is silent again.
#
#   GRAVEN=target/release/graven WORK=DIR tests/monitoring/alerts.sh [CAUSE]...    all causes, or only these functions, such as `disk`
#
# Needs root, prometheus, promtool, strace, openssl, curl, jq and python3. The cluster, Prometheus and their disk are in namespaces of their
# own, which end with this script: it uses no port of the machine, and no file but the logs in $WORK when it fails.
set -euo pipefail

HERE=$(cd "$(dirname "$0")" && pwd)
FILES=$HERE/../../docs/monitoring
: "${GRAVEN:?names the binary}" "${WORK:?names a directory}"
if [ -z "${IN_NAMESPACE:-}" ]; then
    # The deadline bounds every wait below. `timeout` is process 1 of the namespace, so all processes end with it.
    exec env --default-signal IN_NAMESPACE=1 unshare --mount --net --pid --fork --kill-child --mount-proc \
        timeout --foreground --verbose --kill-after=10 30m "$0" "$@" </dev/null
fi

SECONDS=0
mkdir -p "$WORK/disk"
mount -t tmpfs -o size=600m none "$WORK/disk"
ip link set lo up
# The table of local addresses comes second, so that a rule before it can cut a node off.
ip rule add pref 1 lookup local && ip rule del pref 0
cd "$WORK/disk"
trap 'status=$?; [ $status = 0 ] || cp ./*.log "$WORK"; exit $status' EXIT
export GRAVEN_CLIENT=$PWD/c/client.toml
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY NOTIFY_SOCKET JOURNAL_STREAM

# ---- the cluster

start() { # NODE
    "$GRAVEN" start --config "c/$1/graven.toml" >>"$1.log" 2>&1 &
    echo $! >"$1.pid"
    disown
}
pid() { cat "$1.pid"; }
crash() { kill -9 "$(pid "$1")" && tail --pid="$(pid "$1")" -s 0.1 -f /dev/null; }
leader() { "$GRAVEN" status --json 2>/dev/null | jq -r .leader; }
has_leader() { "$GRAVEN" status -q >/dev/null 2>&1; }
followers() { local leads; leads=$(leader); for node in n1 n2 n3; do [ $node = "$leads" ] || echo $node; done; }
log_thread() { grep -lx graven-log /proc/"$(pid "$1")"/task/*/comm | cut -d/ -f5; }

"$GRAVEN" init -q --dir c --node n1=127.0.0.1:5470 --node n2=127.0.0.1:5480 --node n3=127.0.0.1:5490 \
    --set http.plain=true --set wal.segment_bytes=1M >/dev/null
for node in n1 n2 n3; do start $node; done
until has_leader; do sleep 0.1; done
# Some 20 appends a second, all the time. A full disk ends the command.
while :; do (while sleep 0.05; do echo "a record"; done) | "$GRAVEN" append -q --timeout 60s >/dev/null 2>>feed.log || true; done &

# ---- Prometheus, with the alerts at a faster pace: seconds instead of minutes and hours

sed -E 's/^( *for:) .*/\1 1s/; s/\[1h\]/[10s]/; s/\[[0-9]+[mh]\]/[5s]/; s/offset [0-9]+m/offset 6s/; s/24 \* 3600/10/' "$FILES/alerts.yml" >alerts.yml
# This cluster's disk is in memory all the time.
sed -i 's/graven_disk_volatile == 1/graven_disk_volatile == 0/' alerts.yml
cat >prometheus.yml <<END
global: { scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s }
rule_files: [alerts.yml]
scrape_configs:
  - job_name: graven
    static_configs: [{ targets: ["127.0.0.1:5472", "127.0.0.1:5482", "127.0.0.1:5492"] }]
END
prometheus --config.file=prometheus.yml --storage.tsdb.path=prometheus --web.listen-address=127.0.0.1:9090 >prometheus.log 2>&1 &

ask() { curl -s --get "127.0.0.1:9090/api/v1/query" --data-urlencode "query=$1" | jq -r "$2"; }
firing() { ask 'ALERTS{alertstate="firing"}' '.data.result[].metric | .alertname + " " + (.To // .instance // .job)' | sort; }
within() { # SECONDS WHAT COMMAND..
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@"; do
        if [ $SECONDS -ge $end ]; then
            printf 'FAILED: waited in vain until %s. These alerts fire:\n%s\n' "$what" "$(firing)"
            exit 1
        fi
        sleep 0.2
    done
}
is_firing() { firing | grep "^$1 " >fired; }
is_silent() { [ -z "$(firing)" ]; }
fires() {
    within 25 "$1 fires" is_firing "$1"
    echo "$SECONDS s: $(paste -sd, fired) fires"
    expected+=" $1"
}
# Waits until no alert fires, and names those that fired beside the expected ones.
silent() {
    local others
    within 40 "all alerts are silent" is_silent
    others=$(ask "count by (alertname) (max_over_time(ALERTS{alertstate=\"firing\"}[$((SECONDS - began + 1))s]))" '.data.result[].metric.alertname' |
        sort | grep -vxF "$(tr ' ' '\n' <<<"$expected")" | paste -sd' ' || true)
    echo "$SECONDS s: silent again${others:+; fired as well: $others}"
}
three_are_up() { [ "$(ask 'sum(graven_server_has_leader)' '.data.result[0].value[1]')" = 3 ]; }

# ---- the causes

node_down_and_no_leader() {
    local lost
    lost=$(followers)
    set -- $lost
    crash "$1"
    fires GravenNodeDown
    crash "$2"
    fires GravenNoLeader
    start "$1"
    start "$2"
}

cut_off() {
    set -- $(followers)
    local port=54$((${1#n} + 6))0
    ip rule add pref 0 ipproto udp dport "$port" blackhole
    fires GravenNodeCutOff
    ip rule del pref 0
}

falls_behind() {
    set -- $(followers)
    kill -STOP "$(pid "$1")"
    while :; do seq 1000 | "$GRAVEN" append -q --batch 10 >/dev/null; sleep 0.1; done &
    local load=$!
    fires GravenFollowerFallsBehind
    kill $load
    kill -CONT "$(pid "$1")"
}

disk() {
    fallocate -l $(($(df --output=avail -B1 . | tail -1) - (20 << 20))) ballast
    fires GravenDiskNearlyFull
    fallocate -l $(($(df --output=avail -B1 . | tail -1) - (64 << 10))) rest
    fires GravenDiskTight
    rm ballast rest
}

disk_hangs() {
    strace -o /dev/null -p "$(log_thread "$(leader)")" -e trace=fdatasync -e inject=fdatasync:delay_enter=4000000:when=1 2>/dev/null &
    fires GravenDiskHangs
    kill %% 2>/dev/null || true
}

slow_syncs() {
    strace -o /dev/null -p "$(log_thread "$(leader)")" -e trace=fdatasync -e inject=fdatasync:delay_enter=70000 2>/dev/null &
    fires GravenSlowSyncs
    kill %%
}

certificate_ends() { # DAYS ALERT
    local node=c/n1 names
    names=$(openssl x509 -in $node/node.crt -noout -ext subjectAltName | sed '1d; s/IP Address/IP/g')
    printf 'subjectAltName=%s\nkeyUsage=critical,digitalSignature\nextendedKeyUsage=serverAuth,clientAuth\n' "$names" >extensions
    # The alerts follow a certificate's lifetime, so this one began two years ago.
    printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\nserial=serial\nnew_certs_dir=.\npolicy=any\n[any]\ncommonName=supplied\n' >ca.cnf
    : >index
    openssl req -new -key $node/node.key -subj /CN=n1 -out new.csr 2>>openssl.log
    openssl ca -batch -config ca.cnf -cert c/ca.crt -keyfile c/ca/ca.key -md sha256 -rand_serial -extfile extensions \
        -startdate "$(date -u -d '-700 days' +%Y%m%d%H%M%SZ)" -days "$1" -in new.csr -out new.crt 2>>openssl.log
    cp $node/node.crt old.crt
    cat new.crt >$node/node.crt
    kill -HUP "$(pid n1)"
    fires "$2"
    cat old.crt >$node/node.crt
    kill -HUP "$(pid n1)"
}
certificate() {
    certificate_ends 20 GravenCertificateEndsSoon
    certificate_ends 2 GravenCertificateEnds
}

damage() {
    seq 400000 | "$GRAVEN" append -q --batch 20000 >/dev/null
    set -- $(followers)
    local away=$1 node index place
    # The same entry rots on both nodes that stay up: neither can give it to the other.
    crash "$away"
    index=$("$GRAVEN" wal inspect --json --entries "c/$2/data" | jq -s '(.[0].segments | map(select(.state == "sealed").segment)) as $sealed
        | [.[1:][] | select(.kind == "records" and (.segment as $it | $sealed | index($it)))] | .[length / 2 | floor].index')
    for node in n1 n2 n3; do
        [ $node = "$away" ] && continue
        place=$("$GRAVEN" wal inspect --json --entries "c/$node/data" | jq -r "select(.index == $index) | \"\(.segment) \(.at + 200)\"" | head -1)
        printf rot | dd of="c/$node/data/${place% *}.seg" bs=1 seek="${place#* }" conv=notrunc status=none
        "$GRAVEN" read --node $node --format none >/dev/null 2>&1 || true
    done
    fires GravenLogRecovering
    fires GravenLogDamaged
    start "$away"
}

settings_differ() {
    set -- $(followers)
    cp "c/$1/graven.toml" shared.toml
    printf '[retention]\nbytes = "100G"\n' >>"c/$1/graven.toml"
    crash "$1"
    start "$1"
    fires GravenSettingsDiffer
    cp shared.toml "c/$1/graven.toml"
    crash "$1"
    start "$1"
}

leader_changes() {
    for _ in 1 2 3 4 5 6; do "$GRAVEN" transfer -q "$(followers | head -1)" >/dev/null; done
    fires GravenLeaderChanges
}

# ---- what needs no cause

files() {
    promtool check rules "$FILES/alerts.yml"
    promtool test rules "$FILES/alerts_test.yml"
    mkdir -p config
    cp "$FILES/alerts.yml" "$FILES/prometheus.yml" c/ca.crt config
    touch config/graven.token
    promtool check config config/prometheus.yml
    for port in 5472 5482 5492; do curl -s 127.0.0.1:$port/metrics | promtool check metrics; done
    python3 "$HERE/dashboard.py" "$FILES/dashboard.json" http://127.0.0.1:9090 --rate-interval 5s
}

within 30 "Prometheus sees three nodes" three_are_up
[ $# -gt 0 ] || set -- node_down_and_no_leader cut_off falls_behind disk disk_hangs slow_syncs certificate damage settings_differ files leader_changes
for cause in "$@"; do
    began=$SECONDS expected=
    echo "$SECONDS s: -- $cause"
    $cause
    silent
done
