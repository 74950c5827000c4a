package replicator

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newRingFile(t *testing.T, size int) (string, Store) {
	file := must(os.Create(filepath.Join(t.TempDir(), "ring")))
	t.Cleanup(func() { file.Close() })
	return file.Name(), must(NewRing(file, size))
}

// connect returns the ends of a link in memory.
func connect(t *testing.T, config *tls.Config) (client, server *Link) {
	near, far := net.Pipe()
	t.Cleanup(func() { near.Close() })
	var handshake sync.WaitGroup
	handshake.Go(func() { server = must(NewLink(far, tls.Server, config)) })
	client = must(NewLink(near, tls.Client, config))
	handshake.Wait()
	return client, server
}

// startCluster starts three nodes, of which the first leads. The result connects a client.
func startCluster(t *testing.T, config *tls.Config, stores [3]Store) func(senders int) *Client {
	var followers [2]*Link
	for index := range followers {
		near, far := connect(t, config)
		followers[index] = near
		go Follow(far, stores[1+index])
	}

	clients := make(chan *Link)
	t.Cleanup(func() { close(clients) })
	go Lead(func() (*Link, error) {
		if client, ok := <-clients; ok {
			return client, nil
		}
		return nil, io.EOF
	}, followers, stores[0])

	return func(senders int) *Client {
		near, far := connect(t, config)
		clients <- far
		client := NewClient(near, senders)
		go client.Run()
		return client
	}
}

func TestAcknowledgedRecordsAreInTwoFiles(t *testing.T) {
	for name, config := range map[string]*tls.Config{"tcp": nil, "tls": must(TLSConfig(must(NewCertificate())))} {
		t.Run(name, func(t *testing.T) {
			var paths [3]string
			var stores [3]Store
			for node := range stores {
				paths[node], stores[node] = newRingFile(t, 256<<10)
			}
			newClient := startCluster(t, config, stores)

			// The second client's acknowledgements must not count the first one's bytes.
			for range 2 {
				client := newClient(40)
				var senders sync.WaitGroup
				for sender := range 40 {
					senders.Go(func() {
						for range 3 {
							record := make([]byte, 1000)
							rand.Read(record)
							err := client.Send(sender, record)
							if copies := countCopies(paths, record); err != nil || copies < 2 {
								t.Errorf("record is in %d files; error: %v", copies, err)
							}
						}
					})
				}
				senders.Wait()
				client.leader.Close()
			}
		})
	}
}

func countCopies(paths [3]string, record []byte) (copies int) {
	for _, path := range paths {
		if bytes.Contains(must(os.ReadFile(path)), record) {
			copies++
		}
	}
	return copies
}

func TestAcknowledgementStallsWhileAnyTwoNodesAreStopped(t *testing.T) {
	// One bit for each node. In 110, both followers are stopped.
	for stopped := range uint(8) {
		t.Run(fmt.Sprintf("%03b", stopped), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				resumed := make(chan struct{})
				var stores [3]Store
				for node := range stores {
					stores[node] = func([]byte) error {
						if stopped&(1<<node) != 0 {
							<-resumed
						}
						return nil
					}
				}
				client := startCluster(t, nil, stores)(1)

				var isAcknowledged atomic.Bool
				go func() { isAcknowledged.Store(client.Send(0, []byte("record")) == nil) }()
				synctest.Wait()
				if expected := bits.OnesCount(stopped) < 2; isAcknowledged.Load() != expected {
					t.Errorf("acknowledged: %t, expected %t", !expected, expected)
				}

				close(resumed)
				synctest.Wait()
				if !isAcknowledged.Load() {
					t.Error("not acknowledged after the nodes resumed")
				}
			})
		})
	}
}

func TestRecordWaitsUntilItsLastByteIsAcknowledged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, leader := connect(t, nil)
		client := NewClient(near, 1)
		go client.Run()

		var isAcknowledged atomic.Bool
		go func() { isAcknowledged.Store(client.Send(0, []byte("record")) == nil) }()
		length := uint64(len(must(leader.receive(make([]byte, 16)))))
		for _, count := range []uint64{length - 1, length} {
			if err := leader.sendCount(count); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if isAcknowledged.Load() != (count == length) {
				t.Errorf("acknowledged: %t after %d of %d bytes", isAcknowledged.Load(), count, length)
			}
		}
	})
}

func TestRingReportsFailedSync(t *testing.T) {
	// This device accepts writes and rejects syncs.
	file := must(os.OpenFile(os.DevNull, os.O_WRONLY, 0))
	defer file.Close()
	store, createErr := NewRing(file, os.Getpagesize())
	for _, err := range []error{createErr, store([]byte("record"))} {
		if !errors.Is(err, syscall.EINVAL) {
			t.Errorf("expected the error of the sync, got %v", err)
		}
	}
}

func TestRingWrapsWithoutGrowing(t *testing.T) {
	size := os.Getpagesize()
	path, store := newRingFile(t, size)
	if err := errors.Join(store(make([]byte, size-2)), store([]byte("abcd"))); err != nil {
		t.Fatal(err)
	}
	if content := must(os.ReadFile(path)); string(content[:2]) != "cd" || string(content[size-2:]) != "ab" {
		t.Errorf("file begins with %q and ends with %q", content[:2], content[size-2:])
	}
}

func TestLinkRejectsAnotherCertificate(t *testing.T) {
	// In virtual time, the deadline ends the client's alert, which blocks on a pipe while the server is writing.
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		near.SetDeadline(time.Now().Add(time.Second))
		go NewLink(far, tls.Server, must(TLSConfig(must(NewCertificate()))))

		_, err := NewLink(near, tls.Client, must(TLSConfig(must(NewCertificate()))))
		if _, ok := errors.AsType[*tls.CertificateVerificationError](err); !ok {
			t.Errorf("expected a verification error, got %v", err)
		}
	})
}
