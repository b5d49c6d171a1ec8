package kvdb

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"
)

const (
	minLeaseTTL = time.Second
	// Timers stop while the machine is suspended, so none is longer than this.
	longestTimer = time.Second
)

// elapsed reads both clocks: the monotonic one stops during a suspend, and the wall clock can be set back.
func elapsed(since time.Time) time.Duration {
	return max(time.Since(since), time.Since(since.Round(0)))
}

// Lease is the ownership of a key, which is renewed every third of its TTL. A lost lease stays lost.
type Lease struct {
	client   *Client
	key, dot string
	ttl      time.Duration
	ctx      context.Context
	end      context.CancelCauseFunc

	mutex sync.Mutex
	// sent is the earliest time at which the current lifetime can have begun on the server.
	sent time.Time
}

// TryLock takes a lock, or returns [ErrConditionFailed] if it is taken. If the owner dies, the lock is free after the TTL.
// The context limits only this call.
//
// In a fleet, the database's durability must be require(k). Other nodes exclude only their own clients.
func (c *Client) TryLock(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	lease, err := c.acquire(ctx, key, []byte(uniqueID()), ttl, true)
	// Even if an unanswered attempt takes the key later, nothing renews it, so it expires.
	if err != nil && asError(err).Code == "condition_failed" {
		taken, cause := asError(err), fmt.Errorf("the lock %s is taken", key)
		return nil, &Error{Code: "condition_failed", Outcome: NotWritten, Key: taken.Key, Reason: taken.Reason, Current: taken.Current, Final: taken.Final, cause: cause}
	}
	return lease, err
}

// Lock is like [Client.TryLock], but waits while the lock is taken, in no order among waiters.
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	for pauses := (backoff{20 * time.Millisecond, time.Second}); ; {
		lease, err := c.TryLock(ctx, key, ttl)
		if !errors.Is(err, ErrConditionFailed) {
			return lease, err
		}
		if !sleep(ctx, pauses.next()) {
			return nil, invalid("the lock %s is still taken: %w", key, context.Cause(ctx))
		}
	}
}

func (c *Client) acquire(ctx context.Context, key string, value []byte, ttl time.Duration, exclusive bool) (*Lease, error) {
	if ttl < minLeaseTTL {
		return nil, invalid("the TTL of a lease must be at least %v, not %v", minLeaseTTL, ttl)
	}
	options := []Option{TTL(ttl)}
	if exclusive {
		options = append(options, IfAbsent())
	}
	sent := time.Now()
	put, err := c.Put(ctx, key, value, options...)
	if err != nil {
		return nil, err
	}
	// With any other durability, each side of a partition would grant the lock.
	if exclusive && put.Durability != "" && !strings.HasPrefix(put.Durability, "require(") {
		const format = "a lock needs a database with the durability require(k), not %s; %s was written and will expire"
		return nil, &Error{Outcome: Written, cause: fmt.Errorf(format, put.Durability, key)}
	}
	// Retries have used up much of the lifetime, which counts from the first attempt.
	if elapsed(sent) > ttl/3 {
		sent = time.Now()
		if _, err := c.Touch(ctx, key, ttl, IfMatch(put.Dot)); err != nil {
			failure := *asError(err)
			if failure.Code == "condition_failed" {
				return nil, &Error{Code: failure.Code, Outcome: NotWritten, cause: fmt.Errorf("%s expired while it was acquired", key)}
			}
			failure.Outcome, failure.Request = Written, ""
			failure.cause = fmt.Errorf("%s was written and will expire, but cannot be renewed: %w", key, failure.cause)
			return nil, &failure
		}
	}
	l := &Lease{client: c, key: key, dot: put.Dot, ttl: ttl, sent: sent}
	l.ctx, l.end = context.WithCancelCause(c.life)
	if !l.Held() {
		return nil, temporary(Written, "acquiring %s took longer than its TTL of %v allows", key, ttl)
	}
	go l.expire()
	go l.renew(sent)
	return l, nil
}

// Context returns a context that ends once the lease is released or may be lost: before it expires, even if a request
// hangs. Its cause matches [ErrLeaseLost] or [ErrClosed].
func (l *Lease) Context() context.Context { return l.ctx }

// Held reports whether the lease is certain to be valid now. It reads the clock, so it is right even after a pause.
func (l *Lease) Held() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.check()
}

// Dot returns the dot of the key's value, which stays the same while the lease lasts.
func (l *Lease) Dot() string { return l.dot }

// Fence returns an op that changes nothing, and makes its batch fail unless the key still belongs to this lease.
func (l *Lease) Fence() Op { return DeleteOp(l.key, IfMatch(l.dot), Seen()) }

// Release stops renewing, and deletes the key unless it has passed to another owner.
func (l *Lease) Release(ctx context.Context) error {
	// A lease that has lapsed keeps that as its cause.
	if l.Held() {
		l.end(ErrClosed)
	}
	if _, err := l.client.Delete(ctx, l.key, IfMatch(l.dot)); err != nil && asError(err).Code != "condition_failed" {
		return err
	}
	return nil
}

// remaining leaves out a fifth of the TTL, for clock error and for the owner's reaction. It needs the mutex.
func (l *Lease) remaining() time.Duration { return l.ttl - l.ttl/5 - elapsed(l.sent) }

// check needs the mutex.
func (l *Lease) check() bool {
	if l.remaining() <= 0 {
		l.lose("no renewal succeeded in time")
	}
	return l.ctx.Err() == nil
}

func (l *Lease) lose(reason any) { l.end(invalid("%w: %s: %v", ErrLeaseLost, l.key, reason)) }

// expire ends the lease at its deadline, whatever the renewal is waiting for.
func (l *Lease) expire() {
	for l.Held() {
		l.mutex.Lock()
		left := l.remaining()
		l.mutex.Unlock()
		sleep(l.ctx, min(left, longestTimer))
	}
}

func (l *Lease) renew(sent time.Time) {
	for l.Held() {
		if delay := l.ttl/3 - elapsed(sent); delay > 0 {
			sleep(l.ctx, min(delay, longestTimer))
			continue
		}
		sent = time.Now()
		if !l.touch() {
			return
		}
		l.mutex.Lock()
		if l.check() {
			l.sent = sent
		}
		l.mutex.Unlock()
	}
}

// touch repeats one renewal until it succeeds or the lease has ended.
func (l *Lease) touch() bool {
	// With a new id for each attempt, a delayed one could shorten the lifetime that a later one has set.
	options := []Option{IfMatch(l.dot), Request(uniqueID())}
	// A member that is cut off from its fleet must leave time to try another. Other nodes reject a deadline.
	if l.client.fleet.Load() != nil {
		options = append(options, Deadline(min(max(l.ttl/6, 500*time.Millisecond), 10*time.Second)))
	}
	for pauses := (backoff{20 * time.Millisecond, time.Second}); ; {
		switch found, err := l.client.Touch(l.ctx, l.key, l.ttl, options...); {
		case found:
			return true
		case err == nil:
			l.lose("its key is absent")
		case !asError(err).Retry:
			l.lose(asError(err).cause)
		}
		if !sleep(l.ctx, pauses.next()) {
			return false
		}
	}
}
