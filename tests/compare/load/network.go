package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"syscall"
	"time"
	"unsafe"

	"load/link"
)

const roundTrips = 9

// serveSwitch creates the TUN devices port0, port1, … for the addresses, and forwards packets between them until its
// input ends. The last address is the client, which has no delay and no bandwidth limit of its own.
func serveSwitch(addresses []string) error {
	// A wire that sleeps in a system call keeps its processor for a while. Each address has two wires and a reader.
	runtime.GOMAXPROCS(3 * len(addresses))

	devices, settings := make([]*os.File, len(addresses)), make([]link.Settings, len(addresses))
	inbound := map[netip.Addr]*link.Wire{}
	for index, address := range addresses {
		ip, err := netip.ParseAddr(address)
		if err != nil {
			return err
		}
		if devices[index], err = createTUN(fmt.Sprint("port", index)); err != nil {
			return err
		}
		if index < len(addresses)-1 {
			// A round trip between two hosts crosses four wires.
			settings[index] = link.Settings{Delay: *delay / 4, BitsPerSecond: *bandwidth * 1e6}
		}
		lossy := settings[index]
		lossy.Loss = *loss / 100
		// A device that is not up yet rejects the packet, which is then lost.
		inbound[ip] = link.NewWire(lossy, func(packet []byte) { _, _ = devices[index].Write(packet) })
	}

	for index, device := range devices {
		outbound := link.NewWire(settings[index], func(packet []byte) {
			if wire, ok := inbound[netip.AddrFrom4([4]byte(packet[16:20]))]; ok {
				wire.Send(packet)
			}
		})
		go func() { log.Fatal(readPackets(device, outbound)) }()
	}
	fmt.Println("ready")
	_, err := io.Copy(io.Discard, os.Stdin)
	return err
}

// createTUN creates a device that exists as long as the file is open, in whichever namespace it is moved to.
func createTUN(name string) (*os.File, error) {
	descriptor, err := syscall.Open("/dev/net/tun", syscall.O_RDWR|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("opening /dev/net/tun: %w", err)
	}
	request := struct {
		name  [syscall.IFNAMSIZ]byte
		flags uint16
		_     [22]byte
	}{flags: syscall.IFF_TUN | syscall.IFF_NO_PI}
	copy(request.name[:], name)
	if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(descriptor), syscall.TUNSETIFF, uintptr(unsafe.Pointer(&request))); errno != 0 {
		return nil, fmt.Errorf("creating the TUN device %s: %w", name, errno)
	}
	return os.NewFile(uintptr(descriptor), name), nil
}

// readPackets sends the device's IPv4 packets to the wire.
func readPackets(device io.Reader, wire *link.Wire) error {
	buffer := make([]byte, 1<<16)
	for {
		length, err := device.Read(buffer)
		if err != nil {
			return err
		}
		if length >= 20 && buffer[0]>>4 == 4 {
			wire.Send(bytes.Clone(buffer[:length]))
		}
	}
}

// serveStream answers the round trips of one `measureStream`, and then sends until that disconnects.
func serveStream(address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fmt.Println("ready")
	connection, err := listener.Accept()
	if err != nil {
		return err
	}
	_, err = io.CopyN(connection, connection, roundTrips)
	for chunk := make([]byte, 256<<10); err == nil; {
		_, err = connection.Write(chunk)
	}
	return nil
}

// measureStream prints the median round trip of the idle link, and the rate of one TCP stream.
func measureStream(address string) error {
	connection, err := net.DialTimeout("tcp", address, timeout)
	if err != nil {
		return err
	}
	defer connection.Close()
	if err := connection.SetDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}

	buffer := make([]byte, 256<<10)
	times := make([]time.Duration, roundTrips)
	for index := range times {
		sent := time.Now()
		if _, err := connection.Write(buffer[:1]); err != nil {
			return err
		}
		if _, err := connection.Read(buffer[:1]); err != nil {
			return err
		}
		times[index] = time.Since(sent)
	}

	received := 0
	for start := time.Now().Add(*warmUp); time.Since(start) < *duration; {
		length, err := connection.Read(buffer)
		if err != nil {
			return err
		}
		if time.Now().After(start) {
			received += length
		}
	}
	slices.Sort(times)
	result := map[string]float64{"round_trip_ms": percentileMs(times, 50), "mb_per_s": float64(received) / 1e6 / duration.Seconds()}
	return json.NewEncoder(os.Stdout).Encode(result)
}
