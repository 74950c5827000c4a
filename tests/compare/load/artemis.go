package main

import (
	"fmt"

	"github.com/Azure/go-amqp"
)

// A durable queue for each partition, which Artemis creates when a link attaches.
type artemisTopic struct {
	session *amqp.Session
	queues  []*amqp.Sender
}

func createArtemis(servers []string) (topic, error) {
	connection, err := amqp.Dial(ctx, "amqp://"+servers[0], &amqp.ConnOptions{SASLType: amqp.SASLTypeAnonymous()})
	if err != nil {
		return nil, err
	}
	session, err := connection.NewSession(ctx, nil)
	if err != nil {
		return nil, err
	}

	t := &artemisTopic{session: session}
	for partition := range *partitions {
		queue, err := session.NewSender(ctx, partitionName(partition), &amqp.SenderOptions{TargetCapabilities: []string{"queue"}})
		if err != nil {
			return nil, err
		}
		t.queues = append(t.queues, queue)
	}
	return t, nil
}

func (t *artemisTopic) send(_, partition int) error {
	message := &amqp.Message{Header: &amqp.MessageHeader{Durable: true, Priority: 4}, Data: [][]byte{value}}
	return t.queues[partition].Send(ctx, message, nil)
}

func (t *artemisTopic) delete() error {
	management, err := t.session.NewSender(ctx, "activemq.management", nil)
	if err != nil {
		return err
	}
	return concurrently(len(t.queues), func(partition int) error {
		return management.Send(ctx, &amqp.Message{
			ApplicationProperties: map[string]any{"_AMQ_ResourceName": "broker", "_AMQ_OperationName": "destroyQueue"},
			Value:                 fmt.Sprintf("[%q]", partitionName(partition)),
		}, nil)
	})
}
