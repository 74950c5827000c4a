package main

import (
	"fmt"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// A stream for each partition, reached through a connection to its leader, which saves a hop.
type natsTopic []natsStream

type natsStream struct {
	name   string
	leader jetstream.JetStream
}

func createNATS(servers []string) (topic, error) {
	byName := map[string]jetstream.JetStream{}
	var first jetstream.JetStream
	for _, server := range servers {
		connection, err := nats.Connect(server, nats.NoReconnect())
		if err != nil {
			return nil, err
		}
		node, err := jetstream.New(connection)
		if err != nil {
			return nil, err
		}
		byName[connection.ConnectedServerName()] = node
		if first == nil {
			first = node
		}
	}

	streams := make(natsTopic, *partitions)
	return streams, concurrently(*partitions, func(partition int) error {
		config := jetstream.StreamConfig{Name: partitionName(partition), Storage: jetstream.FileStorage, Replicas: len(servers)}
		stream, err := first.CreateStream(ctx, config)
		if err != nil {
			return err
		}
		leader, ok := byName[stream.CachedInfo().Cluster.Leader]
		if !ok {
			return fmt.Errorf("stream %s has no leader", config.Name)
		}
		streams[partition] = natsStream{config.Name, leader}
		return nil
	})
}

func (t natsTopic) send(_, partition int) error {
	stream := t[partition]
	ack, err := stream.leader.PublishAsync(stream.name, value)
	if err != nil {
		return err
	}
	select {
	case <-ack.Ok():
		return nil
	case err := <-ack.Err():
		return err
	}
}

func (t natsTopic) delete() error {
	return concurrently(len(t), func(partition int) error { return t[partition].leader.DeleteStream(ctx, t[partition].name) })
}
