package main

import (
	"fmt"
	"log"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// kminionClient connects as kminion 2.3.5 does.
func kminionClient(servers []string, options ...kgo.Opt) *kgo.Client {
	client := must(kgo.NewClient(append(options, kgo.SeedBrokers(servers...), kgo.ClientID("kminion"),
		kgo.FetchMaxBytes(5_000_000), kgo.MaxConcurrentFetches(10), kgo.MetadataMinAge(time.Second))...))
	must(kmsg.NewPtrMetadataRequest().RequestWith(ctx, client))
	okCode(must(kmsg.NewPtrApiVersionsRequest().RequestWith(ctx, client)).ErrorCode)
	return client
}

// kminionScrape sends the requests that both scrape modes have in common, and returns the groups and the end offsets.
func kminionScrape(client *kgo.Client) ([]string, map[partition]int64) {
	versionsRequest := kmsg.ApiVersionsRequest{ClientSoftwareName: "kminion", ClientSoftwareVersion: "v2"}
	versions := kversion.FromApiVersionsResponse(must(versionsRequest.RequestWith(ctx, client)))
	equal("DescribeLogDirs is served", true, versions.HasKey(int16(kmsg.DescribeLogDirs)))

	configs := kmsg.NewDescribeConfigsRequest()
	for _, topic := range must(kmsg.NewPtrMetadataRequest().RequestWith(ctx, client)).Topics {
		okCode(topic.ErrorCode)
		configs.Resources = append(configs.Resources,
			kmsg.DescribeConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: *topic.Topic})
	}
	// One error, even for an internal topic, sets kminion_exporter_up to 0.
	for _, resource := range must(configs.RequestWith(ctx, client)).Resources {
		equal("error in the configs of "+resource.ResourceName, 0, resource.ErrorCode)
	}
	describeLogDirs(client)

	listed := must(kmsg.NewPtrListGroupsRequest().RequestWith(ctx, client))
	okCode(listed.ErrorCode)
	describe := kmsg.NewDescribeGroupsRequest()
	for _, group := range listed.Groups {
		describe.Groups = append(describe.Groups, group.Group)
	}
	for _, shard := range client.RequestSharded(ctx, &describe) {
		ok(shard.Err)
	}

	admin := kadm.NewClient(client)
	ok(must(admin.ListStartOffsets(ctx)).Error())
	ends := map[partition]int64{}
	must(admin.ListEndOffsets(ctx)).Each(func(end kadm.ListedOffset) {
		ok(end.Err)
		ends[partition{end.Topic, end.Partition}] = end.Offset
	})
	return describe.Groups, ends
}

func describeLogDirs(client *kgo.Client) {
	for _, shard := range client.RequestSharded(ctx, kmsg.NewPtrDescribeLogDirsRequest()) {
		ok(shard.Err)
		directories := shard.Resp.(*kmsg.DescribeLogDirsResponse).Dirs
		equal("log directories", 1, len(directories))
		okCode(directories[0].ErrorCode)
	}
}

// kminionAdminAPI replays `scrapeMode: adminApi`.
func kminionAdminAPI(servers []string) func() report {
	client := kminionClient(servers)
	return func() report {
		groups, ends := kminionScrape(client)
		committed := map[commit]int64{}
		for _, group := range groups {
			request := kmsg.NewOffsetFetchRequest()
			request.Group = group
			response := must(request.RequestWith(ctx, client))
			okCode(response.ErrorCode)
			for _, topic := range response.Topics {
				for _, each := range topic.Partitions {
					okCode(each.ErrorCode)
					committed[commit{group, partition{topic.Topic, each.Partition}}] = each.Offset
				}
			}
		}
		return newReport(committed, ends)
	}
}

// kminionOffsetsTopic replays `scrapeMode: offsetsTopic`.
func kminionOffsetsTopic(servers []string) func() report {
	client := kminionClient(servers, kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()), kgo.ConsumeTopics(offsetsTopic))
	var lock sync.Mutex
	committed, consumed := map[commit]int64{}, map[int32]int64{}
	go func() {
		for {
			fetches := client.PollFetches(ctx)
			fetches.EachError(func(_ string, index int32, err error) { log.Printf("partition %d: %v", index, err) })
			lock.Lock()
			fetches.EachRecord(func(record *kgo.Record) {
				consumed[record.Partition] = record.Offset
				applyOffsetRecord(committed, record)
			})
			lock.Unlock()
		}
	}()

	// kminion exports no lag until it has read a record at the last offset of every partition.
	eventually(func() {
		ends := must(kadm.NewClient(client).ListEndOffsets(ctx, offsetsTopic))
		time.Sleep(3 * time.Second)
		lock.Lock()
		defer lock.Unlock()
		ends.Each(func(end kadm.ListedOffset) {
			ok(end.Err)
			equal(fmt.Sprint("unread offsets in partition ", end.Partition), 0, max(0, end.Offset-1-consumed[end.Partition]))
		})
	})

	return func() report {
		_, ends := kminionScrape(client)
		lock.Lock()
		defer lock.Unlock()
		return newReport(committed, ends)
	}
}

func applyOffsetRecord(committed map[commit]int64, record *kgo.Record) {
	switch versionOf(record.Key) {
	case 0, 1:
		key, value := kmsg.NewOffsetCommitKey(), kmsg.NewOffsetCommitValue()
		ok(key.ReadFrom(record.Key))
		id := commit{key.Group, partition{key.Topic, key.Partition}}
		delete(committed, id)
		if record.Value != nil {
			ok(value.ReadFrom(record.Value))
			committed[id] = value.Offset
		}
	case 2:
		ok(new(kmsg.GroupMetadataKey).ReadFrom(record.Key))
		if record.Value != nil {
			ok(new(kmsg.GroupMetadataValue).ReadFrom(record.Value))
		}
	}
}

// kminionProbe replays the end-to-end probe, which needs every broker to lead a partition of its topic.
func kminionProbe(servers []string) {
	const topic, group = "kminion-end-to-end", "kminion-end-to-end-1"
	client := kminionClient(servers, kgo.ProduceRequestTimeout(3*time.Second), kgo.RecordRetries(3),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.RequiredAcks(kgo.AllISRAcks()),
		kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic), kgo.Balancers(kgo.CooperativeStickyBalancer()),
		kgo.DisableAutoCommit(), kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()))
	metadataRequest := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: kmsg.StringPtr(topic)}}}
	metadata := must(metadataRequest.RequestWith(ctx, client))
	equal("the error for a missing topic", kerr.UnknownTopicOrPartition.Code, metadata.Topics[0].ErrorCode)

	// The order is not the one in which a cluster would place the partitions.
	var leaders []int32
	for _, broker := range metadata.Brokers {
		leaders = append(leaders, broker.NodeID)
	}
	slices.Sort(leaders)
	slices.Reverse(leaders)
	requireLeaders := func() {
		partitions := must(metadataRequest.RequestWith(ctx, client)).Topics[0].Partitions
		equal("partitions", len(leaders), len(partitions))
		for _, each := range partitions {
			equal("leader", leaders[each.Partition], each.Leader)
			equal("replicas", 1, len(each.Replicas))
		}
	}

	create := kmsg.CreateTopicsRequestTopic{Topic: topic, NumPartitions: -1, ReplicationFactor: -1, Configs: topicConfigs(
		"cleanup.policy", "delete", "segment.ms", "43200000", "retention.ms", "86400000", "min.insync.replicas", "1")}
	for index, leader := range leaders {
		create.ReplicaAssignment = append(create.ReplicaAssignment,
			kmsg.CreateTopicsRequestTopicReplicaAssignment{Partition: int32(index), Replicas: []int32{leader}})
	}
	createTopic(client, create, false)
	eventually(requireLeaders)

	// The reconciliation reassigns partitions and adds some, after brokers or `partitionsPerBroker` have changed.
	leaders[0] = leaders[1]
	reassign(client, topic, 0, leaders[:1])
	grow := kmsg.NewCreatePartitionsRequest()
	grow.Topics = []kmsg.CreatePartitionsRequestTopic{{Topic: topic, Count: int32(len(leaders) + 1),
		Assignment: []kmsg.CreatePartitionsRequestTopicAssignment{{Replicas: leaders[:1]}}}}
	eventually(requireLeaders)
	okCode(must(grow.RequestWith(ctx, client)).Topics[0].ErrorCode)
	leaders = append(leaders, leaders[0])
	eventually(requireLeaders)

	probeAllPartitions(client, topic, len(leaders))
	ok(client.CommitUncommittedOffsets(ctx))
	client.Close()
	deleteStaleGroup(kminionClient(servers), group)
}

// probeAllPartitions sends records until one has come back from each partition. The consumer starts at the end.
func probeAllPartitions(client *kgo.Client, topic string, partitions int) {
	var lock sync.Mutex
	received := map[int32]bool{}
	go func() {
		for fetches := client.PollFetches(ctx); !fetches.IsClientClosed(); fetches = client.PollFetches(ctx) {
			lock.Lock()
			fetches.EachRecord(func(record *kgo.Record) { received[record.Partition] = true })
			lock.Unlock()
		}
	}()
	eventually(func() {
		client.ForceMetadataRefresh()
		for index := range int32(partitions) {
			ok(client.ProduceSync(ctx, &kgo.Record{Topic: topic, Partition: index, Key: []byte("init-message")}).FirstErr())
		}
		lock.Lock()
		defer lock.Unlock()
		equal(fmt.Sprint("partitions with a round trip, of ", slices.Sorted(maps.Keys(received))), partitions, len(received))
	})
}

// deleteStaleGroup replays `deleteStaleConsumerGroups`.
func deleteStaleGroup(client *kgo.Client, group string) {
	isListedAsEmpty := func() bool {
		listed := must((&kmsg.ListGroupsRequest{StatesFilter: []string{"Empty"}}).RequestWith(ctx, client))
		return slices.ContainsFunc(listed.Groups, func(each kmsg.ListGroupsResponseGroup) bool { return each.Group == group })
	}
	eventually(func() { equal("the group is empty", true, isListedAsEmpty()) })
	okCode(must((&kmsg.DeleteGroupsRequest{Groups: []string{group}}).RequestWith(ctx, client)).Groups[0].ErrorCode)
	equal("the deleted group is listed", false, isListedAsEmpty())
}
