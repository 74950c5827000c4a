package main

import (
	"errors"
	"maps"
	"slices"

	"github.com/IBM/sarama"
)

// kafkaExporter replays kafka_exporter 1.9.0 with its default options.
func kafkaExporter(servers []string) func() report {
	config := sarama.NewConfig()
	config.ClientID = "kafka_exporter"
	config.Version = sarama.V2_0_0_0
	config.Metadata.AllowAutoTopicCreation = false
	client := must(sarama.NewClient(servers, config))

	return func() report {
		ok(client.RefreshMetadata())
		ends := map[partition]int64{}
		for _, topic := range must(client.Topics()) {
			for _, index := range must(client.Partitions(topic)) {
				must(client.Leader(topic, index))
				must(client.Replicas(topic, index))
				must(client.InSyncReplicas(topic, index))
				must(client.GetOffset(topic, index, sarama.OffsetOldest))
				ends[partition{topic, index}] = must(client.GetOffset(topic, index, sarama.OffsetNewest))
			}
		}

		committed := map[commit]int64{}
		for _, broker := range client.Brokers() {
			exportGroups(broker, config, ends, committed)
		}
		return newReport(committed, ends)
	}
}

// exportGroups never looks for a coordinator: the broker that lists a group must also describe it and have its offsets.
func exportGroups(broker *sarama.Broker, config *sarama.Config, ends map[partition]int64, committed map[commit]int64) {
	if err := broker.Open(config); !errors.Is(err, sarama.ErrAlreadyConnected) {
		ok(err)
	}
	defer broker.Close()

	listed := must(broker.ListGroups(&sarama.ListGroupsRequest{}))
	okCode(int16(listed.Err))
	described := must(broker.DescribeGroups(&sarama.DescribeGroupsRequest{Groups: slices.Collect(maps.Keys(listed.Groups))}))
	for _, group := range described.Groups {
		okCode(int16(group.Err))
		request := sarama.OffsetFetchRequest{ConsumerGroup: group.GroupId, Version: 4}
		for each := range ends {
			request.AddPartition(each.topic, each.index)
		}
		for topic, blocks := range must(broker.FetchOffset(&request)).Blocks {
			for index, block := range blocks {
				okCode(int16(block.Err))
				id := commit{group.GroupId, partition{topic, index}}
				if _, isRepeated := committed[id]; isRepeated {
					panic("Prometheus rejects a scrape in which two brokers list " + group.GroupId)
				}
				if block.Offset != -1 {
					committed[id] = block.Offset
				}
			}
		}
	}
}
