package main

import (
	"errors"
	"fmt"

	amqp "github.com/rabbitmq/amqp091-go"
)

// A quorum queue for each partition, with its own channel to the node that leads it.
type rabbitTopic []rabbitQueue

type rabbitQueue struct {
	name    string
	channel *amqp.Channel
}

func createRabbitMQ(servers []string) (topic, error) {
	var connections []*amqp.Connection
	for _, server := range servers {
		connection, err := amqp.Dial("amqp://" + server)
		if err != nil {
			return nil, err
		}
		connections = append(connections, connection)
	}

	queues := make(rabbitTopic, *partitions)
	return queues, concurrently(*partitions, func(partition int) error {
		channel, err := connections[partition%len(connections)].Channel()
		if err != nil {
			return err
		}
		queue := rabbitQueue{partitionName(partition), channel}
		queues[partition] = queue
		arguments := amqp.Table{"x-queue-type": "quorum", "x-quorum-initial-group-size": len(servers), "x-queue-leader-locator": "client-local"}
		if _, err := channel.QueueDeclare(queue.name, true, false, false, false, arguments); err != nil {
			return fmt.Errorf("queue %s: %w", queue.name, err)
		}
		return channel.Confirm(false)
	})
}

func (t rabbitTopic) send(_, partition int) error {
	queue := t[partition]
	message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: value}
	confirmation, err := queue.channel.PublishWithDeferredConfirm("", queue.name, false, false, message)
	if err == nil && !confirmation.Wait() {
		return errors.New("the broker rejected a message")
	}
	return err
}

func (t rabbitTopic) delete() error {
	return concurrently(len(t), func(partition int) error {
		_, err := t[partition].channel.QueueDelete(t[partition].name, false, false, false)
		return err
	})
}
