package conclave

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

const (
	lookupWait    = 100 * time.Millisecond
	lookupTimeout = time.Minute
	// Pings end a slow call whose member has fallen silent. gRPC allows no shorter interval.
	pingInterval = 10 * time.Second
	pingTimeout  = 5 * time.Second
	// Without a fixed window, gRPC measures the link with a ping after each response, which doubles the cost of a heartbeat.
	// It is small because a heartbeat's response can queue behind a full window of events, which takes long on a slow link.
	windowBytes     = 64 << 10
	bulkWindowBytes = 8 << 20
	bulkIdleTimeout = 15 * time.Second
)

// target is one address of one of parent's endpoints.
type target struct {
	parent   *clientv3.Client
	settings clientv3.Config
	names    *nameCache
	endpoint string
	// turn is the router's turn that selected the endpoint. lap selects one of its addresses.
	turn int
	lap  int
}

func (t target) dialMain() (*clientv3.Client, error) {
	if t.settings.DialKeepAliveTime == 0 {
		t.settings.DialKeepAliveTime = pingInterval
		t.settings.DialKeepAliveTimeout = pingTimeout
	}
	return t.dial(windowBytes)
}

func (t target) dialBulk(observer stats.Handler) (*clientv3.Client, error) {
	// A ping would time out behind an upload.
	t.settings.DialKeepAliveTime = 0
	return t.dial(bulkWindowBytes, grpc.WithIdleTimeout(bulkIdleTimeout), grpc.WithStatsHandler(observer))
}

// dial returns a client with the parent's transport, but without its login and retries. It does not wait for the network.
func (t target) dial(window int32, options ...grpc.DialOption) (*clientv3.Client, error) {
	options = append(options, grpc.WithStaticStreamWindowSize(window), grpc.WithStaticConnWindowSize(window))
	if isDirectTCP(t.endpoint) {
		options = append(options, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return t.names.dial(ctx, address, t.lap)
		}))
	}
	return clientv3.New(clientv3.Config{
		Context:              t.parent.Ctx(),
		Endpoints:            []string{t.endpoint},
		TLS:                  t.settings.TLS,
		DialKeepAliveTime:    t.settings.DialKeepAliveTime,
		DialKeepAliveTimeout: t.settings.DialKeepAliveTimeout,
		// The application's options come last, so that its own dialer wins.
		DialOptions:     append(options, t.settings.DialOptions...),
		MaxUnaryRetries: 1,
		Logger:          zap.NewNop(),
	})
}

// configOf returns the Config that a client was created with, which etcd keeps in a private field and never changes.
// The public Client.Dial is no substitute: its streams log in through the client's own connection, and it cannot
// choose among the addresses of a name.
func configOf(client *clientv3.Client) (clientv3.Config, error) {
	for _, field := range reflect.ValueOf(client).Elem().Fields() {
		if field.Type() == reflect.TypeFor[clientv3.Config]() {
			return *(*clientv3.Config)(field.Addr().UnsafePointer()), nil
		}
	}
	return clientv3.Config{}, errors.New("conclave: cannot read the settings of this version of etcd's client; use v3.7")
}

// dialOptionOf returns the client's dial option of type T, or the zero value.
func dialOptionOf[T grpc.DialOption](client *clientv3.Client) (none T) {
	// If the settings are unreadable, the first dial reports it.
	settings, _ := configOf(client)
	for _, option := range settings.DialOptions {
		if found, ok := option.(T); ok {
			return found
		}
	}
	return none
}

// isDirectTCP is false for a Unix socket, and for an endpoint that gRPC reaches through HTTPS_PROXY.
func isDirectTCP(endpoint string) bool {
	if socketPattern.MatchString(endpoint) {
		return false
	}
	proxy, err := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: authorityOf(endpoint)}})
	return proxy == nil && err == nil
}

func authorityOf(endpoint string) string {
	if _, rest, isURL := strings.Cut(endpoint, "://"); isURL {
		endpoint, _, _ = strings.Cut(rest, "/")
	}
	return endpoint
}

// nameCache keeps a slow name server from delaying a dial. The lookup continues, and the dial uses the last result.
type nameCache struct {
	lookUpHost func(context.Context, string) ([]string, error)

	mu    sync.Mutex
	hosts map[string]*knownHost
}

type knownHost struct {
	addresses   []string
	failure     error
	isLookingUp bool
}

func (n *nameCache) dial(ctx context.Context, address string, lap int) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	if host != "" && net.ParseIP(host) == nil {
		addresses, err := n.addresses(host)
		if err != nil {
			return nil, err
		}
		address = net.JoinHostPort(addresses[lap%len(addresses)], port)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// prefetch starts to look up the unknown names of endpoints, so that no failover waits for a name server.
func (n *nameCache) prefetch(endpoints []string) {
	for _, endpoint := range endpoints {
		host, _, _ := net.SplitHostPort(authorityOf(endpoint))
		if host != "" && net.ParseIP(host) == nil && isDirectTCP(endpoint) && !n.isKnown(host) {
			n.refresh(host)
		}
	}
}

func (n *nameCache) isKnown(host string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.hosts[host] != nil && len(n.hosts[host].addresses) > 0
}

func (n *nameCache) addresses(host string) ([]string, error) {
	known, lookup := n.refresh(host)
	if lookup != nil {
		pause(lookup, lookupWait)
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if len(known.addresses) == 0 {
		return nil, fmt.Errorf("cannot look up %s: %w", host, known.failure)
	}
	return known.addresses, nil
}

// refresh starts a lookup, and returns a context that ends with it. The context is nil if one is already running.
func (n *nameCache) refresh(host string) (*knownHost, context.Context) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts[host] == nil {
		n.hosts[host] = &knownHost{failure: errors.New("no name server has responded")}
	}
	known := n.hosts[host]
	if known.isLookingUp {
		return known, nil
	}

	known.isLookingUp = true
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	go func() {
		defer cancel()
		addresses, err := n.lookUpHost(ctx, host)
		n.mu.Lock()
		defer n.mu.Unlock()
		known.isLookingUp = false
		known.failure = err
		if err == nil {
			// Name servers rotate their answers. A fixed order gives each address its turn.
			known.addresses = slices.Sorted(slices.Values(addresses))
		}
	}()
	return known, ctx
}
