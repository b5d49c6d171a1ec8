package kvdb

import (
	"context"
	"errors"
	"maps"
	"sync"
	"time"
)

// A map lists again once this many events more than it has keys have arrived without a batch that it could apply. That happens
// while writes outpace the watch, and a listing is then the quicker way to a whole state.
const maxUnappliedEvents = 32768

var errOutpaced = errors.New("the keys change faster than the map can follow")

// LocalMap holds the values below a prefix, by their full keys. A batch appears in it at once, unless the server is older than
// 0.8.0. It leaves out the keys that store files. During an outage it keeps its last contents.
// Once it is closed or has failed for good, reads return an error. Callers must not modify the values.
type LocalMap struct {
	client *Client
	ctx    context.Context
	stop   context.CancelCauseFunc
	listed chan struct{}

	mutex sync.RWMutex
	// values is nil until the first listing is complete.
	values map[string][]byte
	// complete is false during a listing.
	connected, complete bool
	// changed is replaced at each change, and stays closed once the map has ended.
	changed chan struct{}
}

// LocalMap lists a prefix into memory, and keeps that copy current until the context ends or the map is closed.
func (c *Client) LocalMap(ctx context.Context, prefix string) (*LocalMap, error) {
	return c.localMap(ctx, prefix)
}

// LocalMapWithSiblings is like [Client.LocalMap], but [LocalMap.Changed] also fires when a losing sibling arrives or is removed,
// so that the program can then call [Client.Conflicts]. The map still has only each key's winner.
func (c *Client) LocalMapWithSiblings(ctx context.Context, prefix string) (*LocalMap, error) {
	return c.localMap(ctx, prefix, Siblings())
}

func (c *Client) localMap(ctx context.Context, prefix string, options ...Option) (*LocalMap, error) {
	m := &LocalMap{client: c, listed: make(chan struct{}), changed: make(chan struct{})}
	m.ctx, m.stop = c.bind(ctx)
	go func() {
		for {
			err := m.follow(prefix, options)
			isTemporary := errors.Is(err, errOutpaced) || m.values != nil && asError(err).Retry
			if !isTemporary || !sleep(m.ctx, time.Second) {
				m.stop(err)
				close(m.changed)
				return
			}
		}
	}()
	select {
	case <-m.listed:
		return m, nil
	case <-m.ctx.Done():
		return nil, m.err()
	}
}

// Get returns the value of a key, such as /a/b, or [ErrNotFound].
func (m *LocalMap) Get(key string) ([]byte, error) {
	if err := m.err(); err != nil {
		return nil, err
	}
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	if value, found := m.values[normalKey(key)]; found {
		return value, nil
	}
	return nil, invalid("%w: %s", ErrNotFound, key)
}

// Snapshot returns a copy that does not change. Use it to read several keys, since a batch can arrive between two calls of Get.
func (m *LocalMap) Snapshot() (map[string][]byte, error) {
	if err := m.err(); err != nil {
		return nil, err
	}
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return maps.Clone(m.values), nil
}

// Stale reports whether the map has ended, has lost its server, or is listing again. Even a connected map lags behind the
// latest writes.
func (m *LocalMap) Stale() bool {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return !m.connected || !m.complete || m.err() != nil
}

// Changed returns a channel that is closed once the contents or [LocalMap.Stale] may have changed, or the map has ended.
// Call it before reading the contents.
func (m *LocalMap) Changed() <-chan struct{} {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	return m.changed
}

// notify needs the mutex.
func (m *LocalMap) notify() {
	close(m.changed)
	m.changed = make(chan struct{})
}

func (m *LocalMap) set(state *bool, value bool) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	*state = value
	m.notify()
}

// Close stops the map's watch.
func (m *LocalMap) Close() { m.stop(ErrClosed) }

func (m *LocalMap) err() error {
	switch {
	case m.client.life.Err() != nil:
		return ended(m.client.life)
	case m.ctx.Err() != nil:
		return asError(context.Cause(m.ctx))
	}
	return nil
}

func (m *LocalMap) follow(prefix string, options []Option) error {
	watch, err := m.client.watch(m.ctx, prefix, options, func(connected bool) { m.set(&m.connected, connected) })
	if err != nil {
		return err
	}
	defer func() {
		watch.Close()
		// Once its channel is closed, the watch no longer reports its connection.
		for range watch.Events() {
		}
		m.set(&m.complete, false)
	}()
	batch := newPending(true)
	for {
		select {
		case event, isOpen := <-watch.Events():
			if !isOpen {
				return watch.Err()
			}
			if event.Kind == EventReset {
				batch = newPending(true)
				m.set(&m.complete, false)
				continue
			}
			batch.add(event)
		case <-batch.refetchDue():
		}
		isWhole, err := batch.complete(m.ctx, m.client)
		if err != nil {
			return err
		}
		if isWhole {
			m.apply(batch)
			batch = newPending(false)
		}
		// Only this goroutine changes the values, so it needs no lock to read them.
		if batch.events > len(m.values)+maxUnappliedEvents {
			return errOutpaced
		}
	}
}

func (m *LocalMap) apply(batch *pending) {
	if !batch.isListing && len(batch.changes) == 0 {
		return
	}
	m.mutex.Lock()
	defer m.mutex.Unlock()
	if m.values == nil {
		close(m.listed)
	}
	if batch.isListing {
		m.values = make(map[string][]byte, len(batch.changes))
	}
	for key, value := range batch.changes {
		if value == nil {
			delete(m.values, key)
		} else {
			m.values[key] = value
		}
	}
	m.complete = true
	m.notify()
}
