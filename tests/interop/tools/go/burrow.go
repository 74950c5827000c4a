package main

import (
	"fmt"
	"log"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const offsetsTopic = "__consumer_offsets"

// Burrow ignores a commit that is older than this.
const burrowExpiry = 7 * 24 * time.Hour

// burrowState is what Burrow learns from the offsets topic.
type burrowState struct {
	sync.Mutex
	committed map[commit]int64
	// The offset of each commit's record. Burrow takes the commit with the highest one, not the last that it has read.
	order  map[commit]int64
	owners map[string]map[string]string
}

// burrow replays Burrow 1.9.5 with its group reaper on. Its cluster and consumer modules each have a client.
func burrow(servers []string) func() report {
	config := sarama.NewConfig()
	config.ClientID = "burrow-lagchecker"
	config.Version = sarama.V2_8_0_0
	config.Consumer.Return.Errors = true
	cluster := must(sarama.NewClient(servers, config))
	reader := must(sarama.NewClient(servers, config))

	state := &burrowState{
		committed: map[commit]int64{}, order: map[commit]int64{}, owners: map[string]map[string]string{},
	}
	consumer := must(sarama.NewConsumerFromClient(reader))
	for _, index := range must(reader.Partitions(offsetsTopic)) {
		// The requests of `start-latest` with `backfill-earliest`.
		must(reader.GetOffset(offsetsTopic, index, sarama.OffsetOldest))
		must(reader.GetOffset(offsetsTopic, index, sarama.OffsetNewest))
		go state.follow(must(consumer.ConsumePartition(offsetsTopic, index, sarama.OffsetOldest)))
	}

	return func() report {
		ends := burrowEndOffsets(cluster)
		must(must(sarama.NewClusterAdminFromClient(cluster)).ListConsumerGroups())

		state.Lock()
		defer state.Unlock()
		found := newReport(state.committed, ends)
		found.Owners = map[string]map[string]string{}
		for group, owners := range state.owners {
			found.Owners[group] = owners
		}
		return found
	}
}

// burrowEndOffsets asks each leader once, for all of its partitions.
func burrowEndOffsets(client sarama.Client) map[partition]int64 {
	ok(client.RefreshMetadata())
	requests := map[*sarama.Broker]*sarama.OffsetRequest{}
	for _, topic := range must(client.Topics()) {
		for _, index := range must(client.Partitions(topic)) {
			leader := must(client.Leader(topic, index))
			if requests[leader] == nil {
				requests[leader] = &sarama.OffsetRequest{Version: 4}
			}
			requests[leader].AddBlock(topic, index, sarama.OffsetNewest, 1)
		}
	}

	ends := map[partition]int64{}
	for leader, request := range requests {
		response, err := leader.GetAvailableOffsets(request)
		if err != nil {
			_ = leader.Close()
			panic(err)
		}
		for topic, blocks := range response.Blocks {
			for index, block := range blocks {
				okCode(int16(block.Err))
				ends[partition{topic, index}] = block.Offsets[0]
			}
		}
	}
	return ends
}

// follow reads one partition. Burrow never reopens it, so an error on which Sarama gives up is fatal here.
func (s *burrowState) follow(consumer sarama.PartitionConsumer) {
	go func() {
		for err := range consumer.Errors() {
			log.Print(err)
		}
	}()
	for record := range consumer.Messages() {
		s.Lock()
		switch version := versionOf(record.Key); version {
		case 0, 1:
			s.applyCommit(record)
		case 2:
			s.applyGroup(record)
		}
		s.Unlock()
	}
	log.Fatal("the consumer of the offsets topic has stopped")
}

func (s *burrowState) applyCommit(record *sarama.ConsumerMessage) {
	// Burrow ignores the tombstone of a commit. It forgets offsets only with their group.
	if len(record.Value) == 0 {
		return
	}
	key, value := kmsg.NewOffsetCommitKey(), kmsg.NewOffsetCommitValue()
	ok(key.ReadFrom(record.Key))
	ok(value.ReadFrom(record.Value))
	equal(fmt.Sprint("Burrow can decode version ", value.Version), true, value.Version != 2 && value.Version <= 4)

	id := commit{key.Group, partition{key.Topic, key.Partition}}
	newest, isKnown := s.order[id]
	if (!isKnown || record.Offset > newest) && time.Since(time.UnixMilli(value.CommitTimestamp)) < burrowExpiry {
		s.committed[id], s.order[id] = value.Offset, record.Offset
	}
}

func (s *burrowState) applyGroup(record *sarama.ConsumerMessage) {
	key, value := kmsg.NewGroupMetadataKey(), kmsg.NewGroupMetadataValue()
	ok(key.ReadFrom(record.Key))
	if len(record.Value) == 0 {
		delete(s.owners, key.Group)
		for id := range s.committed {
			if id.group == key.Group {
				delete(s.committed, id)
				delete(s.order, id)
			}
		}
		return
	}
	if versionOf(record.Value) > 3 {
		return
	}

	ok(value.ReadFrom(record.Value))
	owners := map[string]string{}
	for _, member := range value.Members {
		if value.ProtocolType != "consumer" || len(member.Assignment) == 0 {
			continue
		}
		assignment := kmsg.NewConsumerMemberAssignment()
		ok(assignment.ReadFrom(member.Assignment))
		for _, topic := range assignment.Topics {
			for _, index := range topic.Partitions {
				owners[partition{topic.Topic, index}.String()] = member.ClientID
			}
		}
	}
	s.owners[key.Group] = owners
}

// versionOf returns the number with which each key and value of the offsets topic begins.
func versionOf(data []byte) int { return int(data[0])<<8 | int(data[1]) }
