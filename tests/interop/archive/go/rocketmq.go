// Prints the bodies of a topic's messages from the first on. Arguments: a name server, the topic and their number.
package main

import (
	"context"
	"log"
	"os"
	"strconv"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	bodies := make(chan []byte)
	receiver := must(rocketmq.NewPushConsumer(consumer.WithNsResolver(primitive.NewPassthroughResolver(os.Args[1:2])),
		consumer.WithGroupName("rocketmq"), consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
		consumer.WithConsumeMessageBatchMaxSize(32)))
	must(0, receiver.Subscribe(os.Args[2], consumer.MessageSelector{},
		func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
			for _, message := range messages {
				bodies <- message.Body
			}
			return consumer.ConsumeSuccess, nil
		}))
	must(0, receiver.Start())
	for range must(strconv.Atoi(os.Args[3])) {
		must(os.Stdout.Write(<-bodies))
		must(os.Stdout.WriteString("\n"))
	}
}
