// Sarama with its default settings. It has the subcommand `produce` of ../../kafka/clients.py, without headers.
package main

import (
	"bufio"
	"log"
	"os"
	"strings"

	"github.com/IBM/sarama"
)

func main() {
	servers, topic, codec, mode := os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	check(config.Producer.Compression.UnmarshalText([]byte(codec)))
	if mode == "idempotent" {
		config.Producer.Idempotent = true
		config.Producer.RequiredAcks = sarama.WaitForAll
		config.Net.MaxOpenRequests = 1
	}

	var messages []*sarama.ProducerMessage
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		key, value, _ := strings.Cut(input.Text(), "|")
		messages = append(messages, &sarama.ProducerMessage{
			Topic: topic, Key: sarama.StringEncoder(key), Value: sarama.StringEncoder(value),
		})
	}

	producer, err := sarama.NewSyncProducer(strings.Split(servers, ","), config)
	check(err)
	check(producer.SendMessages(messages))
	check(producer.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
