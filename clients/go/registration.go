package kvdb

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Registration is a key that exists while this process lives. It is put again after every loss, however long the outage.
type Registration struct {
	stop    context.CancelCauseFunc
	stopped chan struct{}

	mutex sync.Mutex
	lease *Lease
	// failure is why the last put failed, if it did.
	failure error
}

// Register puts a key, replacing any value, and keeps it alive. Give each instance of a service its own key.
// The context limits only this call.
func (c *Client) Register(ctx context.Context, key string, value []byte, ttl time.Duration) (*Registration, error) {
	lease, err := c.acquire(ctx, key, value, ttl, registering)
	if err != nil {
		return nil, err
	}
	life, stop := context.WithCancelCause(c.life)
	r := &Registration{stop: stop, stopped: make(chan struct{}), lease: lease}
	go r.keep(life, slices.Clone(value))
	return r, nil
}

// Err returns nil while the key's lease is held, and otherwise the reason why it is not.
func (r *Registration) Err() error {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	switch {
	case r.lease.Held():
		return nil
	case r.failure != nil:
		return r.failure
	}
	return asError(context.Cause(r.lease.ctx))
}

// Close stops renewing, and deletes the key unless another writer has replaced it.
func (r *Registration) Close(ctx context.Context) error {
	r.stop(ErrClosed)
	<-r.stopped
	return r.lease.Release(ctx)
}

func (r *Registration) keep(ctx context.Context, value []byte) {
	defer close(r.stopped)
	for {
		old := r.lease
		select {
		case <-old.ctx.Done():
		case <-ctx.Done():
			return
		}
		for pauses := (backoff{100 * time.Millisecond, min(old.ttl/3, 5*time.Second)}); ; {
			lease, err := old.client.acquire(ctx, old.key, value, old.ttl, registering)
			r.mutex.Lock()
			if r.failure = err; err == nil {
				r.lease = lease
			}
			r.mutex.Unlock()
			if err == nil {
				break
			}
			if !sleep(ctx, pauses.next()) {
				return
			}
		}
	}
}
