#!/bin/sh
# The adapter of kcat: kcat.sh KCAT BOOTSTRAP MODE TOPIC ARGUMENT.
# Without -E, kcat exits once it has lost each broker, although they are back.
kcat=$1 bootstrap=$2 topic=$4 argument=$5 format='%p %o %s\n'
case $3 in
produce) exec "$kcat" -E -b "$bootstrap" -P -t "$topic" -K ' ' -X "compression.type=$argument" \
    -X enable.idempotence=true ;;
assign) "$kcat" -E -b "$bootstrap" -C -u -f "$format" -t "$topic" -o beginning & ;;
group) "$kcat" -E -b "$bootstrap" -u -f "$format" -X auto.offset.reset=earliest -G "$argument" "$topic" & ;;
esac
cat >/dev/null
kill $! && wait $!
