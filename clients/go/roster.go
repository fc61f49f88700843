package conclave

import (
	"bytes"
	"cmp"
	"log/slog"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var spareSuffix = regexp.MustCompile(`#[0-9a-f]{16}$`)

// roster turns a service's keys into instances, and decodes each record only once.
// It never edits an instance, so its results stay valid. Readers get clones.
type roster struct {
	prefix string
	byKey  map[string]*rosterEntry
	// ordered has the entries that are instances, oldest first.
	ordered []*rosterEntry
	// byID groups them, in the same order. Registrations that share an address share an ID.
	byID map[string][]*rosterEntry
	// unreported maps each ID that differs since takeChanges to its instance at that time, or nil if it had none.
	unreported map[string]*Instance
}

type rosterEntry struct {
	kv *mvccpb.KeyValue
	id string
	// instance is nil if the record is invalid or belongs to a nested service.
	instance *Instance
}

func newRoster(service string) *roster {
	return &roster{
		prefix: service + "/", byKey: map[string]*rosterEntry{},
		byID: map[string][]*rosterEntry{}, unreported: map[string]*Instance{},
	}
}

// replace adopts a new listing.
func (r *roster) replace(keys snapshot) {
	// Growing the maps would take a large part of the first listing's time.
	if len(r.byKey)+len(r.unreported) == 0 {
		r.byKey = make(map[string]*rosterEntry, len(keys))
		r.byID = make(map[string][]*rosterEntry, len(keys))
		r.unreported = make(map[string]*Instance, len(keys))
	}

	for key := range r.byKey {
		if keys[key] == nil {
			r.remove(key)
		}
	}
	for _, kv := range keys.oldestFirst() {
		r.put(kv)
	}
}

func (r *roster) apply(events []*clientv3.Event) {
	for _, event := range events {
		if event.Type == clientv3.EventTypeDelete {
			r.remove(string(event.Kv.Key))
		} else {
			r.put(event.Kv)
		}
	}
}

func (r *roster) put(kv *mvccpb.KeyValue) {
	key := string(kv.Key)
	entry := &rosterEntry{kv: kv}
	// Revisions alone prove nothing, because a restored cluster uses them again for other writes.
	if known := r.byKey[key]; known != nil && bytes.Equal(known.kv.Value, kv.Value) {
		if known.kv.CreateRevision == kv.CreateRevision && known.kv.ModRevision == kv.ModRevision {
			known.kv = kv
			return
		}
		entry.id, entry.instance = known.id, known.instance
	} else {
		entry.id, entry.instance = decodeChild(r.prefix, key, kv.Value)
	}

	r.remove(key)
	r.byKey[key] = entry
	r.edit(entry, func(entries []*rosterEntry) []*rosterEntry {
		return slices.Insert(entries, entry.positionIn(entries), entry)
	})
}

func (r *roster) remove(key string) {
	entry := r.byKey[key]
	if entry == nil {
		return
	}
	delete(r.byKey, key)
	r.edit(entry, func(entries []*rosterEntry) []*rosterEntry {
		position := entry.positionIn(entries)
		return slices.Delete(entries, position, position+1)
	})
}

func (e *rosterEntry) positionIn(entries []*rosterEntry) int {
	position, _ := slices.BinarySearchFunc(entries, e, func(a, b *rosterEntry) int { return compareAge(a.kv, b.kv) })
	return position
}

// edit applies change to both lists in which entry belongs, and notes whether its instance now differs.
func (r *roster) edit(entry *rosterEntry, change func([]*rosterEntry) []*rosterEntry) {
	if entry.instance == nil {
		return
	}
	id := entry.id
	if _, isNoted := r.unreported[id]; !isNoted {
		r.unreported[id] = representative(r.byID[id])
	}

	r.ordered = change(r.ordered)
	r.byID[id] = change(r.byID[id])
	if len(r.byID[id]) == 0 {
		delete(r.byID, id)
	}

	if isSameInstance(r.unreported[id], representative(r.byID[id])) {
		delete(r.unreported, id)
	}
}

// decodeChild returns the ID and the instance that a key under prefix stands for, or nil if there is none.
func decodeChild(prefix, key string, value []byte) (string, *Instance) {
	instance, ok := decodeInstance(value)
	if !ok {
		slog.Warn("conclave: ignoring a key that is not a service record", "key", key)
		return "", nil
	}
	id := strings.TrimPrefix(key, prefix)
	if id == instance.Address || spareSuffix.ReplaceAllString(id, "") == instance.Address {
		return instance.Address, &instance
	}
	if strings.Contains(id, "/") {
		// It belongs to a nested service.
		return "", nil
	}
	return id, &instance
}

// instances returns one instance for each ID, oldest first.
func (r *roster) instances() []*Instance {
	found := make([]*Instance, 0, len(r.byID))
	for _, entry := range r.ordered {
		if sharing := r.byID[entry.id]; sharing[0] == entry {
			found = append(found, representative(sharing))
		}
	}
	return found
}

// takeChanges returns the changes since its previous call.
func (r *roster) takeChanges() ServiceChanges {
	changes := ServiceChanges{Updated: map[string]Instance{}}
	for id := range r.unreported {
		if instance := representative(r.byID[id]); instance != nil {
			changes.Updated[id] = instance.clone()
		} else {
			changes.Removed = append(changes.Removed, id)
		}
	}
	slices.Sort(changes.Removed)
	r.unreported = map[string]*Instance{}
	return changes
}

// representative returns the preferred one of the records that share an ID, or nil if there is none.
func representative(sharing []*rosterEntry) *Instance {
	if len(sharing) == 0 {
		return nil
	}
	return slices.MaxFunc(sharing, comparePreference).instance
}

// comparePreference prefers the latest record that takes calls, or else the latest one.
func comparePreference(a, b *rosterEntry) int {
	switch {
	case a.instance.takesCalls() == b.instance.takesCalls():
		return cmp.Compare(a.kv.ModRevision, b.kv.ModRevision)
	case a.instance.takesCalls():
		return 1
	default:
		return -1
	}
}

func isSameInstance(a, b *Instance) bool { return a == b || reflect.DeepEqual(a, b) }

func (i Instance) clone() Instance {
	i.Labels = maps.Clone(i.Labels)
	return i
}
