#!/bin/sh
# The adapter of kcat: kcat.sh KCAT BOOTSTRAP MODE TOPIC ARGUMENT.
kcat=$1 bootstrap=$2 topic=$4 argument=$5 format='%p %o %s\n'
case $3 in
produce) exec "$kcat" -b "$bootstrap" -P -t "$topic" -K ' ' -X "compression.type=$argument" \
    -X enable.idempotence=true ;;
assign) "$kcat" -b "$bootstrap" -C -u -f "$format" -t "$topic" -o beginning & ;;
group) "$kcat" -b "$bootstrap" -u -f "$format" -X auto.offset.reset=earliest -G "$argument" "$topic" & ;;
esac
cat >/dev/null
kill $! && wait $!
