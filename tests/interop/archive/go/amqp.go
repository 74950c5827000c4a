// Prints the bodies of a JMS queue's messages. Arguments: an address, the queue and the number of messages.
package main

import (
	"context"
	"log"
	"os"
	"strconv"

	"github.com/Azure/go-amqp"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	connection := must(amqp.Dial(ctx, "amqp://"+os.Args[1], &amqp.ConnOptions{SASLType: amqp.SASLTypeAnonymous()}))
	options := amqp.ReceiverOptions{SourceCapabilities: []string{"queue"}, Credit: 1000}
	receiver := must(must(connection.NewSession(ctx, nil)).NewReceiver(ctx, os.Args[2], &options))
	for range must(strconv.Atoi(os.Args[3])) {
		message := must(receiver.Receive(ctx, nil))
		must(os.Stdout.Write(append(message.GetData(), '\n')))
		must(0, receiver.AcceptMessage(ctx, message))
	}
	must(0, connection.Close())
}
