#!/usr/bin/env bash
# Kafka's own tools: the classes behind kafka-console-producer.sh, kafka-topics.sh and the others.
# clients.py describes the subcommands.
set -euo pipefail
tools=org.apache.kafka.tools servers=(--bootstrap-server "$2")
case $1 in
  produce)
    [ "$5" = idempotent ] && idempotent=true || idempotent=false
    # The default of 3 retries is exhausted before an election completes.
    exec java $tools.ConsoleProducer "${servers[@]}" --topic "$3" --compression-codec "$4" --message-send-max-retries 1000 \
      --command-property enable.idempotence=$idempotent --reader-property parse.key=true --reader-property 'key.separator=|' \
      --reader-property parse.headers=true < <(sed -u 's/^/h:1,h:2\t/') ;;
  consume)
    exec java $tools.consumer.ConsoleConsumer "${servers[@]}" --include "${3//,/|}" --group "$4" --from-beginning \
      --command-property={heartbeat,auto.commit}.interval.ms=500 \
      --formatter-property=print.{partition,headers,key}=true --formatter-property 'key.separator=|' ;;
  admin)
    java $tools.TopicCommand "${servers[@]}" --create --topic "$3-new" --partitions 2 >&2
    java $tools.TopicCommand "${servers[@]}" --alter --topic "$3-kept" --partitions 2 >&2
    java $tools.TopicCommand "${servers[@]}" --delete --topic "$3-old" >&2
    java $tools.TopicCommand "${servers[@]}" --describe --topic "$3-kept"
    java $tools.consumer.group.ConsumerGroupCommand "${servers[@]}" --list
    java $tools.consumer.group.ConsumerGroupCommand "${servers[@]}" --describe --group "$3-idle" | grep "$3-kept" >&2
    java $tools.consumer.group.ConsumerGroupCommand "${servers[@]}" --delete --group "$3-idle" >&2 ;;
  # tool SERVERS CLASS ARGUMENT...
  tool) exec java "$tools.$3" "${servers[@]}" "${@:4}" ;;
esac
