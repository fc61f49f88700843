// Web is an instance or a caller in the traffic part of the site test.
//
//	web serve ADDRESS WARM_UP     serves HTTP/1.1 and gRPC, with status 503 until WARM_UP has passed
//	web call URL [NAME_SERVER]    sends requests until it is killed
//
// tests/tools/src/bin/site/traffic/callers.rs describes the caller's output.
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	requestInterval = 20 * time.Millisecond
	requestTimeout  = 2 * time.Second
)

func main() {
	var err error
	if os.Args[1] == "serve" {
		err = serve(os.Args[2], os.Args[3])
	} else {
		call(os.Args[2], os.Args[3:])
	}
	if err != nil {
		log.Fatal(err)
	}
}

// logTime prints an event of an instance, with the seconds since the epoch.
func logTime(event, address string) {
	fmt.Printf("%s %s %.6f\n", event, address, float64(time.Now().UnixMicro())/1e6)
}

// serve responds with the instance's address. It hangs after SIGUSR1, and finishes its requests after SIGTERM.
func serve(address, warmUp string) error {
	logTime("start", address)
	defer logTime("exit", address)

	delay, err := time.ParseDuration(warmUp)
	if err != nil {
		return err
	}
	readyAt := time.Now().Add(delay)
	var hangs atomic.Bool

	server := http.Server{Addr: address, Protocols: new(http.Protocols)}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	server.Handler = http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		// A response that overtakes the request's body would make the server reset the HTTP/2 stream.
		io.Copy(io.Discard, request.Body)
		switch {
		case request.URL.Path == "/pid":
			fmt.Fprint(response, os.Getpid())
		case hangs.Load():
			<-request.Context().Done()
		case time.Now().Before(readyAt):
			response.WriteHeader(http.StatusServiceUnavailable)
		case request.Header.Get("Content-Type") == "application/grpc":
			respondInGRPC(response, address)
		default:
			fmt.Fprint(response, address)
		}
	})

	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1, syscall.SIGTERM)
	failed := make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	for {
		select {
		case err := <-failed:
			return err
		case received := <-signals:
			if received == syscall.SIGTERM {
				return server.Shutdown(context.Background())
			}
			hangs.Store(true)
		}
	}
}

// respondInGRPC sends one uncompressed message, and the status OK.
func respondInGRPC(response http.ResponseWriter, message string) {
	response.Header().Set("Content-Type", "application/grpc")
	response.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
	response.Write(append(prefix, message...))
}

// call opens a connection for each request, so that each one needs a lookup. It repeats no request.
func call(url string, nameServer []string) {
	var dialer net.Dialer
	if len(nameServer) > 0 {
		dialer.Resolver = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, nameServer[0])
		}}
	}
	transport := &http.Transport{DialContext: dialer.DialContext, DisableKeepAlives: true}
	client := &http.Client{Transport: transport, Timeout: requestTimeout}

	for range time.Tick(requestInterval) {
		go func() {
			sentAt := time.Now().UnixMilli()
			if instance, err := get(client, url); err != nil {
				fmt.Println(sentAt, "failed", err)
			} else {
				fmt.Println(sentAt, instance)
			}
		}()
	}
}

func get(client *http.Client, url string) (string, error) {
	request, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	request.Host = "web"
	response, err := client.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("status %d", response.StatusCode)
	}
	body, err := io.ReadAll(response.Body)
	return string(body), err
}
