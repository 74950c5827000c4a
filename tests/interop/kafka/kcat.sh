#!/usr/bin/env bash
# kcat. clients.py describes the subcommands.
set -euo pipefail
# Without -E, kcat exits when its last open connection is closed.
case $1 in
  produce)
    [ "$5" = idempotent ] && idempotent=true || idempotent=false
    exec kcat -P -E -b "$2" -t "$3" -z "$4" -K '|' -H h=1 -H h=2 -X enable.idempotence=$idempotent ;;
  consume)
    IFS=, read -ra topics <<<"$3"
    exec kcat -E -u -b "$2" -G "$4" -f '%p|%h|%k|%s\n' -X auto.offset.reset=earliest \
      -X session.timeout.ms=10000 -X heartbeat.interval.ms=500 "${topics[@]}" ;;
esac
