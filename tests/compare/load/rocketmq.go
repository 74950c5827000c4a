package main

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// Request codes of the Remoting protocol.
const (
	createTopic = 17
	deleteTopic = 215
	sendMessage = 310
)

const binaryHeader = 1 << 24

// A connection to the master. It sends what RocketMQ's clients send, one request for each message, but takes less CPU
// time from the brokers than they do, and needs no name server.
type rocketTopic struct {
	frames chan []byte
	lastID atomic.Uint32
	// The channel for each request's outcome, by its id.
	pending sync.Map
}

func createRocketMQ(servers []string) (topic, error) {
	connection, err := net.Dial("tcp", servers[0])
	if err != nil {
		return nil, err
	}
	t := &rocketTopic{frames: make(chan []byte, *inflight)}
	go func() { log.Fatal(t.writeRequests(connection)) }()
	go func() { log.Fatal(t.readResponses(connection)) }()

	queues := strconv.Itoa(*partitions)
	return t, t.request(createTopic, nil, "topic", name, "defaultTopic", "TBW102", "readQueueNums", queues,
		"writeQueueNums", queues, "perm", "6", "topicFilterType", "SINGLE_TAG", "order", "false")
}

func (t *rocketTopic) send(_, partition int) error {
	// Producer group, topic, default topic and its queues, queue, system flags, time of birth, flags and properties.
	return t.request(sendMessage, value, "a", "compare", "b", name, "c", "TBW102", "d", "4", "e", strconv.Itoa(partition),
		"f", "0", "g", strconv.FormatInt(time.Now().UnixMilli(), 10), "h", "0", "i", "WAIT\x01true\x02")
}

func (t *rocketTopic) delete() error {
	return t.request(deleteTopic, nil, "topic", name)
}

// request waits for the response. The fields are names and values in turn.
func (t *rocketTopic) request(code uint16, body []byte, fields ...string) error {
	// The lengths of the frame and the header, then code, language, version, id, flags, and the lengths of remark and fields.
	const fixedBytes = 4 + 4 + 2 + 1 + 2 + 4 + 4 + 4 + 4
	frame := make([]byte, fixedBytes, 256+len(body))
	for index := 0; index < len(fields); index += 2 {
		frame = append(binary.BigEndian.AppendUint16(frame, uint16(len(fields[index]))), fields[index]...)
		frame = append(binary.BigEndian.AppendUint32(frame, uint32(len(fields[index+1]))), fields[index+1]...)
	}
	id := t.lastID.Add(1)
	binary.BigEndian.PutUint32(frame, uint32(len(frame)-4+len(body)))
	binary.BigEndian.PutUint32(frame[4:], binaryHeader|uint32(len(frame)-8))
	binary.BigEndian.PutUint16(frame[8:], code)
	binary.BigEndian.PutUint32(frame[13:], id)
	binary.BigEndian.PutUint32(frame[25:], uint32(len(frame)-fixedBytes))

	done := make(chan error, 1)
	t.pending.Store(id, done)
	t.frames <- append(frame, body...)
	return <-done
}

func (t *rocketTopic) writeRequests(connection net.Conn) error {
	writer := bufio.NewWriterSize(connection, 64<<10)
	for {
		_, err := writer.Write(<-t.frames)
		if err == nil && len(t.frames) == 0 {
			err = writer.Flush()
		}
		if err != nil {
			return err
		}
	}
}

func (t *rocketTopic) readResponses(connection net.Conn) error {
	reader := bufio.NewReaderSize(connection, 64<<10)
	for {
		var length uint32
		if err := binary.Read(reader, binary.BigEndian, &length); err != nil {
			return err
		}
		frame := make([]byte, length)
		if _, err := io.ReadFull(reader, frame); err != nil {
			return err
		}
		if binary.BigEndian.Uint32(frame)&binaryHeader == 0 {
			return fmt.Errorf("response without a binary header: %q", frame)
		}

		// A send that missed the disk or the replica has a code of its own, so only 0 is an acknowledgement.
		var outcome error
		if code := binary.BigEndian.Uint16(frame[4:]); code != 0 {
			outcome = fmt.Errorf("response code %d: %s", code, frame[21:21+binary.BigEndian.Uint32(frame[17:])])
		}
		done, ok := t.pending.LoadAndDelete(binary.BigEndian.Uint32(frame[9:]))
		if !ok {
			return fmt.Errorf("unexpected frame: %q", frame)
		}
		done.(chan error) <- outcome
	}
}
