package main

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"net"
	"os"

	"load/replicator"
)

const ringBytes = 64 << 20

// The minimal replicator has one stream of bytes, and the first server is its leader.
type minimalTopic struct{ client *replicator.Client }

func createMinimal(servers []string) (topic, error) {
	if *partitions != 1 {
		return nil, errors.New("the minimal replicator has no partitions; use -partitions=1")
	}
	config, err := readTLSConfig()
	if err != nil {
		return nil, err
	}
	leader, err := dialNode(servers[0], config)
	if err != nil {
		return nil, err
	}
	client := replicator.NewClient(leader, *inflight)
	go func() { log.Fatal(client.Run()) }()
	return minimalTopic{client}, nil
}

func (t minimalTopic) send(sender, _ int) error { return t.client.Send(sender, value) }

func (t minimalTopic) delete() error { return nil }

// serveMinimal runs a node, with its file in the working directory. The followers must be ready before the leader starts.
func serveMinimal(servers []string, node int) error {
	if len(servers) != 3 || node >= len(servers) {
		return errors.New("-node must be 0, 1 or 2, and -servers must have three addresses")
	}
	config, err := readTLSConfig()
	if err != nil {
		return err
	}
	file, err := os.Create(fmt.Sprintf("node%d.ring", node))
	if err != nil {
		return err
	}
	store, err := replicator.NewRing(file, ringBytes)
	if err != nil {
		return err
	}

	listener, err := net.Listen("tcp", servers[node])
	if err != nil {
		return err
	}
	accept := func() (*replicator.Link, error) {
		connection, err := listener.Accept()
		if err != nil {
			return nil, err
		}
		return replicator.NewLink(connection, tls.Server, config)
	}
	log.Print("listening")

	if node > 0 {
		leader, err := accept()
		if err != nil {
			return err
		}
		return replicator.Follow(leader, store)
	}
	var followers [2]*replicator.Link
	for index := range followers {
		if followers[index], err = dialNode(servers[1+index], config); err != nil {
			return err
		}
	}
	return replicator.Lead(accept, followers, store)
}

func dialNode(server string, config *tls.Config) (*replicator.Link, error) {
	connection, err := net.Dial("tcp", server)
	if err != nil {
		return nil, err
	}
	return replicator.NewLink(connection, tls.Client, config)
}

func writeCertificate(path string) error {
	content, err := replicator.NewCertificate()
	if err != nil {
		return err
	}
	return os.WriteFile(path, content, 0o600)
}

// readTLSConfig returns nil for plain TCP.
func readTLSConfig() (*tls.Config, error) {
	if *certificate == "" {
		return nil, nil
	}
	content, err := os.ReadFile(*certificate)
	if err != nil {
		return nil, err
	}
	return replicator.TLSConfig(content)
}
