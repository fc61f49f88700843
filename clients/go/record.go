package conclave

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/tidwall/gjson"
)

const maxRecordBytes = 64 << 10

var (
	socketPattern   = regexp.MustCompile(`^unixs?:.`)
	hostPortPattern = regexp.MustCompile(`^(.*):([0-9]+)$`)
	hostNamePattern = regexp.MustCompile(`^[\w-]{1,63}(\.[\w-]{1,63})*$`)
)

// Instance describes one instance of a service. etcd's naming package and gRPC resolver read its record.
type Instance struct {
	// Address is where clients call it, as host:port or a URL.
	Address string `json:"-"`
	// Weight is its relative share of calls. 0 means the default, 1.
	Weight uint32            `json:"weight,omitempty"`
	Zone   string            `json:"zone,omitempty"`
	Labels map[string]string `json:"labels,omitempty"`
	// Unhealthy makes callers skip it, except those that use etcd's gRPC resolver.
	Unhealthy bool `json:"unhealthy,omitempty"`
	// Draining publishes a weight of 0, so that it gets no new calls.
	Draining bool `json:"draining,omitempty"`
}

func (i Instance) takesCalls() bool { return !i.Unhealthy && !i.Draining }

// encode returns the record, or an error if a reader would take it for something else.
func (i Instance) encode() (string, error) {
	host, isValid := hostOf(i.Address)
	if !isValid {
		return "", fmt.Errorf("conclave: the address %q must be HOST:PORT, with an IPv6 address in brackets, or a URL", i.Address)
	}
	if ip := net.ParseIP(strings.Trim(host, "[]")); ip.IsUnspecified() {
		return "", fmt.Errorf("conclave: clients cannot connect to %s; give the instance's own address", host)
	}
	isText := utf8.ValidString(i.Address) && utf8.ValidString(i.Zone)
	for name, value := range i.Labels {
		isText = isText && utf8.ValidString(name) && utf8.ValidString(value)
	}
	if !isText {
		return "", errors.New("conclave: an instance's address, zone and labels must be UTF-8")
	}

	metadata := &struct {
		Weight  uint32            `json:"weight"`
		Zone    string            `json:"zone,omitempty"`
		Healthy bool              `json:"healthy"`
		Labels  map[string]string `json:"labels,omitempty"`
	}{cmp.Or(i.Weight, 1), i.Zone, !i.Unhealthy, i.Labels}
	if i.Draining {
		metadata.Weight = 0
	}
	if metadata.Weight == 1 && metadata.Healthy && i.Zone == "" && len(i.Labels) == 0 {
		// Some versions of etcd's gRPC resolver panic on any object here.
		metadata = nil
	}
	record, err := json.Marshal(map[string]any{"Op": 0, "Addr": i.Address, "Metadata": metadata})
	if len(record) > maxRecordBytes {
		return "", fmt.Errorf("conclave: the instance's record has %d bytes; the limit is %d", len(record), maxRecordBytes)
	}
	return string(record), err
}

// decodeInstance reads each field on its own, because other clients may store any JSON.
func decodeInstance(value []byte) (Instance, bool) {
	if len(value) > maxRecordBytes || !gjson.ValidBytes(value) {
		return Instance{}, false
	}

	instance := Instance{Weight: 1, Labels: map[string]string{}}
	var metadata gjson.Result
	for name, field := range gjson.Parse(strings.ToValidUTF8(string(value), "\uFFFD")).ForEach {
		switch name.Str {
		case "Addr":
			instance.Address = field.Str
		case "Metadata":
			metadata = field
		}
	}
	for name, field := range metadata.ForEach {
		instance.setMetadata(name.Str, field)
	}
	return instance, instance.Address != ""
}

func (i *Instance) setMetadata(name string, field gjson.Result) {
	switch name {
	case "zone":
		i.Zone = field.Str
	case "healthy":
		healthy, _ := scalarText(field)
		i.Unhealthy = field.Type != gjson.Null && healthy != "true" && healthy != "1"
	case "weight":
		if weight := field.Num; field.Type == gjson.Number && weight >= 0 && weight <= math.MaxUint32 && weight == math.Trunc(weight) {
			i.Weight = uint32(weight)
			i.Draining = weight == 0
		}
	case "labels":
		for name, label := range field.ForEach {
			if text, ok := scalarText(label); ok && field.IsObject() {
				i.Labels[name.Str] = text
			}
		}
	}
}

func scalarText(value gjson.Result) (string, bool) {
	switch value.Type {
	case gjson.String:
		return value.Str, true
	case gjson.Number, gjson.True, gjson.False:
		return value.Raw, true
	}
	return "", false
}

// hostOf returns an address's host, which a Unix socket lacks, and whether the address is valid.
func hostOf(address string) (string, bool) {
	if socketPattern.MatchString(address) {
		return "", true
	}
	authority := authorityOf(address)
	if parts := hostPortPattern.FindStringSubmatch(authority); parts != nil {
		port, err := strconv.ParseUint(parts[2], 10, 16)
		return parts[1], err == nil && port != 0 && isHost(parts[1])
	}
	hasDefaultPort := strings.HasPrefix(address, "http://") || strings.HasPrefix(address, "https://")
	return authority, hasDefaultPort && isHost(authority)
}

func isHost(host string) bool {
	if strings.HasPrefix(host, "[") || strings.Trim(host, "0123456789.") == "" {
		parsed, err := netip.ParseAddrPort(host + ":1")
		return err == nil && parsed.Addr().Zone() == ""
	}
	name := strings.TrimSuffix(host, ".")
	return len(name) <= 253 && hostNamePattern.MatchString(name)
}
