package main

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// console replays Redpanda Console 3.10.0. Its topic has three partitions of ten records, and its group has committed
// offset 4 in each.
type console struct {
	client       *kgo.Client
	admin        *kadm.Client
	topic, group string
}

func redpandaConsole(servers []string, topic, group string) {
	client := must(kgo.NewClient(kgo.SeedBrokers(servers...), kgo.ClientID("redpanda-console"),
		kgo.FetchMaxBytes(5_000_000), kgo.MaxConcurrentFetches(12), kgo.KeepControlRecords(),
		kgo.MetadataMinAge(10*time.Millisecond)))
	c := console{client, kadm.NewClient(client), topic, group}
	c.overview()
	c.groups()
	c.messages()
	c.topics()
	c.reassignments()
	c.security()
}

func (c console) overview() {
	request := kmsg.ApiVersionsRequest{ClientSoftwareName: "RPConsole", ClientSoftwareVersion: "v3.10.0"}
	versions := kversion.FromApiVersionsResponse(must(request.RequestWith(ctx, c.client)))
	// The console hides a page or a button if one of these is missing.
	for _, key := range []kmsg.Key{kmsg.DescribeConfigs, kmsg.DescribeGroups, kmsg.ListGroups, kmsg.DeleteRecords,
		kmsg.OffsetCommit, kmsg.DeleteGroups, kmsg.OffsetDelete, kmsg.ListPartitionReassignments,
		kmsg.IncrementalAlterConfigs, kmsg.AlterPartitionAssignments, kmsg.DescribeClientQuotas,
		kmsg.DescribeUserSCRAMCredentials, kmsg.AlterUserSCRAMCredentials} {
		equal(key.Name()+" is served", true, versions.HasKey(int16(key)))
	}
	for _, broker := range must(c.admin.ApiVersions(ctx)) {
		ok(broker.Err)
	}
	fmt.Println("version shown:", versions.VersionGuess())

	metadata := must(c.admin.Metadata(ctx))
	ok(metadata.Topics.Error())
	equal("the controller is a broker", true, slices.Contains(metadata.Brokers.NodeIDs(), metadata.Controller))
	for _, broker := range metadata.Brokers {
		equal("node.id", fmt.Sprint(broker.NodeID), c.configs(kmsg.ConfigResourceTypeBroker, fmt.Sprint(broker.NodeID))["node.id"])
	}
	for _, topic := range metadata.Topics {
		equal(topic.Topic+" has a policy", true, c.configs(kmsg.ConfigResourceTypeTopic, topic.Topic, "cleanup.policy")["cleanup.policy"] != "")
	}
	ok(must(c.admin.ListStartOffsets(ctx, metadata.Topics.Names()...)).Error())
	ok(must(c.admin.ListEndOffsets(ctx, metadata.Topics.Names()...)).Error())

	describeLogDirs(c.client)
	eventually(func() {
		replicas := 0
		must(c.admin.DescribeAllLogDirs(ctx, nil)).Each(func(directory kadm.DescribedLogDir) {
			directory.Topics.Each(func(each kadm.DescribedLogDirPartition) {
				if each.Topic == c.topic && each.Size > 0 {
					replicas++
				}
			})
		})
		equal("replicas with a size", 3*metadata.Topics[c.topic].Partitions.NumReplicas(), replicas)
	})
}

func (c console) configs(kind kmsg.ConfigResourceType, name string, keys ...string) map[string]string {
	request := kmsg.DescribeConfigsRequest{IncludeSynonyms: true, IncludeDocumentation: true,
		Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: kind, ResourceName: name, ConfigNames: keys}}}
	resource := must(request.RequestWith(ctx, c.client)).Resources[0]
	equal("error in the configs of "+name, 0, resource.ErrorCode)
	values := map[string]string{}
	for _, config := range resource.Configs {
		if config.Value != nil {
			values[config.Name] = *config.Value
		}
	}
	return values
}

func (c console) groups() {
	names := must(c.admin.ListGroups(ctx)).Groups()
	equal("the group's state", "Empty", must(c.admin.DescribeGroups(ctx, names...))[c.group].State)
	offsets := c.admin.FetchManyOffsets(ctx, names...)
	ok(offsets.Error())
	equal("committed offset", 4, offsets[c.group].Fetched[c.topic][0].At)

	edited := kmsg.NewOffsetCommitRequestTopicPartition()
	edited.Offset = 7
	edit := kmsg.NewOffsetCommitRequest()
	edit.Group = c.group
	edit.Topics = []kmsg.OffsetCommitRequestTopic{{Topic: c.topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{edited}}}
	okCode(must(edit.RequestWith(ctx, c.client)).Topics[0].Partitions[0].ErrorCode)

	remove := kmsg.OffsetDeleteRequest{Group: c.group, Topics: []kmsg.OffsetDeleteRequestTopic{
		{Topic: c.topic, Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: 1}}}}}
	okCode(must(remove.RequestWith(ctx, c.client)).Topics[0].Partitions[0].ErrorCode)
	left := c.admin.FetchManyOffsets(ctx, c.group)[c.group].Fetched[c.topic]
	equal("offsets after the edits", "2 7 4", fmt.Sprint(len(left), left[0].At, left[2].At))
	ok(must(c.admin.DeleteGroup(ctx, c.group)).Err)
}

// messages publishes in a transaction. A search ends at the last offset, here the marker, so the marker must arrive.
func (c console) messages() {
	producer := must(kgo.NewClient(append(c.client.Opts(), kgo.TransactionalID("redpanda-console"),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.SnappyCompression()))...))
	defer producer.Close()
	ok(producer.BeginTransaction())
	ok(producer.ProduceSync(ctx, &kgo.Record{Topic: c.topic, Value: []byte("published")}).FirstErr())
	ok(producer.EndTransaction(ctx, kgo.TryCommit))
	eventually(func() { equal("end offset", 12, must(c.admin.ListEndOffsets(ctx, c.topic))[c.topic][0].Offset) })
	equal("offset by time", 0, must(c.admin.ListOffsetsAfterMilli(ctx, 1, c.topic))[c.topic][0].Offset)

	start := map[string]map[int32]kgo.Offset{c.topic: {0: kgo.NewOffset().At(10)}}
	consumer := must(kgo.NewClient(append(c.client.Opts(), kgo.ConsumePartitions(start))...))
	defer consumer.Close()
	var records []*kgo.Record
	for len(records) < 2 {
		records = append(records, consumer.PollFetches(ctx).Records()...)
	}
	equal("the record", "published", string(records[0].Value))
	equal("the last offset is a marker", true, records[1].Attrs.IsControl())

	remove := kmsg.NewDeleteRecordsRequest()
	remove.Topics = []kmsg.DeleteRecordsRequestTopic{{Topic: c.topic, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: -1}}}}
	equal("start offset", 12, must(remove.RequestWith(ctx, c.client)).Topics[0].Partitions[0].LowWatermark)
}

func (c console) topics() {
	name := c.topic + "-created"
	// The values of the dialog for a new topic.
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: -1, ReplicationFactor: -1,
		Configs: topicConfigs("cleanup.policy", "compact,delete", "retention.ms", "-1", "min.insync.replicas", "1")}
	createTopic(c.client, topic, true)
	createTopic(c.client, topic, false)
	requireConfig := func(key, value string) {
		eventually(func() { equal(key, value, c.configs(kmsg.ConfigResourceTypeTopic, name)[key]) })
	}
	requireConfig("min.insync.replicas", "1")

	ok(firstError(c.admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{set("retention.ms", "60000")}, name)))
	requireConfig("retention.ms", "60000")
	ok(firstError(c.admin.AlterTopicConfigsState(ctx, []kadm.AlterConfig{set("retention.bytes", "5000000")}, name)))
	requireConfig("cleanup.policy", "delete")

	ok(must(c.admin.ValidateUpdatePartitions(ctx, 20, name)).Error())
	ok(must(c.admin.UpdatePartitions(ctx, 20, name)).Error())
	eventually(func() { equal("partitions", 20, len(must(c.admin.Metadata(ctx, name)).Topics[name].Partitions)) })
	ok(must(c.admin.ValidateCreatePartitions(ctx, 1, name)).Error())
	ok(must(c.admin.CreatePartitions(ctx, 1, name)).Error())
	ok(must(c.admin.DeleteTopic(ctx, name)).Err)
}

// reassignments follows the wizard: it sets throttles, moves a partition, and removes the throttles.
func (c console) reassignments() {
	replicas := func() []int32 { return must(c.admin.Metadata(ctx, c.topic)).Topics[c.topic].Partitions[1].Replicas }
	target := slices.Clone(replicas())
	slices.Reverse(target)
	throttle := func(operation kadm.IncrementalOp) {
		for _, side := range []string{"leader", "follower"} {
			rate := set(side+".replication.throttled.rate", "10000000")
			list := set(side+".replication.throttled.replicas", fmt.Sprint("1:", target[0]))
			rate.Op, list.Op = operation, operation
			ok(firstError(c.admin.AlterBrokerConfigs(ctx, []kadm.AlterConfig{rate}, target...)))
			ok(firstError(c.admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{list}, c.topic)))
		}
	}

	throttle(kadm.SetConfig)
	reassign(c.client, c.topic, 1, target)
	eventually(func() {
		running := must(kmsg.NewPtrListPartitionReassignmentsRequest().RequestWith(ctx, c.client))
		okCode(running.ErrorCode)
		equal("running reassignments", 0, len(running.Topics))
		equal("replicas", fmt.Sprint(target), fmt.Sprint(replicas()))
	})
	throttle(kadm.DeleteConfig)
}

func (c console) security() {
	const user = "console-user"
	upsert := kadm.UpsertSCRAM{User: user, Mechanism: kadm.ScramSha256, Iterations: 4096, Password: "a-long-password"}
	ok(must(c.admin.AlterUserSCRAMs(ctx, nil, []kadm.UpsertSCRAM{upsert})).Error())
	eventually(func() { equal("credentials", 1, len(must(c.admin.DescribeUserSCRAMs(ctx))[user].CredInfos)) })
	ok(must(c.admin.AlterUserSCRAMs(ctx, []kadm.DeleteSCRAM{{User: user, Mechanism: kadm.ScramSha256}}, nil)).Error())

	acl := kadm.NewACLs().Allow("User:" + user).AllowHosts("*").Topics(c.topic).Operations(kadm.OpRead).
		ResourcePatternType(kadm.ACLPatternLiteral)
	ok(must(c.admin.CreateACLs(ctx, acl))[0].Err)
	all := kmsg.DescribeACLsRequest{ResourceType: kmsg.ACLResourceTypeAny, Operation: kmsg.ACLOperationAny,
		ResourcePatternType: kmsg.ACLResourcePatternTypeAny, PermissionType: kmsg.ACLPermissionTypeAny}
	eventually(func() {
		listed := fmt.Sprint(must(all.RequestWith(ctx, c.client)).Resources)
		equal("the ACL is among "+listed, true, strings.Contains(listed, "User:"+user))
	})
	equal("deleted ACLs", 1, len(must(c.admin.DeleteACLs(ctx, acl))[0].Deleted))

	entity := kadm.ClientQuotaEntity{{Type: "client-id", Name: kmsg.StringPtr("console-client")}}
	for _, remove := range []bool{false, true} {
		change := kadm.AlterClientQuotaOp{Key: "producer_byte_rate", Value: 1e6, Remove: remove}
		entry := kadm.AlterClientQuotaEntry{Entity: entity, Ops: []kadm.AlterClientQuotaOp{change}}
		ok(must(c.admin.AlterClientQuotas(ctx, []kadm.AlterClientQuotaEntry{entry}))[0].Err)
		eventually(func() {
			listed := fmt.Sprint(must(c.admin.DescribeClientQuotas(ctx, false, nil)))
			equal("the quota is among "+listed, !remove, strings.Contains(listed, "console-client"))
		})
	}
}

func set(name, value string) kadm.AlterConfig { return kadm.AlterConfig{Name: name, Value: &value} }

func firstError(responses kadm.AlterConfigsResponses, err error) error {
	for _, response := range responses {
		if response.Err != nil {
			return fmt.Errorf("%w: %s", response.Err, response.ErrMessage)
		}
	}
	return err
}

// topicConfigs takes names and values in turn.
func topicConfigs(pairs ...string) (configs []kmsg.CreateTopicsRequestTopicConfig) {
	for pair := range slices.Chunk(pairs, 2) {
		configs = append(configs, kmsg.CreateTopicsRequestTopicConfig{Name: pair[0], Value: &pair[1]})
	}
	return configs
}

func createTopic(client *kgo.Client, topic kmsg.CreateTopicsRequestTopic, validateOnly bool) {
	request := kmsg.NewCreateTopicsRequest()
	request.Topics, request.ValidateOnly = []kmsg.CreateTopicsRequestTopic{topic}, validateOnly
	okCode(must(request.RequestWith(ctx, client)).Topics[0].ErrorCode)
}

func reassign(client *kgo.Client, topic string, index int32, replicas []int32) {
	request := kmsg.NewAlterPartitionAssignmentsRequest()
	request.Topics = []kmsg.AlterPartitionAssignmentsRequestTopic{{Topic: topic,
		Partitions: []kmsg.AlterPartitionAssignmentsRequestTopicPartition{{Partition: index, Replicas: replicas}}}}
	response := must(request.RequestWith(ctx, client))
	okCode(response.ErrorCode)
	okCode(response.Topics[0].Partitions[0].ErrorCode)
}
