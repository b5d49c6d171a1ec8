package kvdb

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	minLeaseTTL = time.Second
	// Timers stop while the machine is suspended, so none is longer than this.
	longestTimer = time.Second
	// maxLockWatch bounds the delay that a stalled watch can cause a waiter.
	maxLockWatch = 10 * time.Second
	// Keeps every fencing number within an int64.
	fencingLimit = 1e18
)

// purpose says why a lease is acquired.
type purpose int

const (
	registering purpose = iota
	tryingLock
	awaitingLock
)

// term is how long an owner relies on a renewal. After a power failure of all members, wrong clocks can end a longer lifetime early.
func term(ttl time.Duration) time.Duration { return min(ttl, time.Minute) }

// Lease is the ownership of a key, which is renewed every third of its TTL or 20 s. A lost lease stays lost.
type Lease struct {
	client   *Client
	key, dot string
	ttl      time.Duration
	ctx      context.Context
	end      context.CancelCauseFunc
	// hasOtherMembers is whether the client has several servers, and a fleet granted the lease.
	hasOtherMembers bool
	// numbers holds the fencing numbers, by the key of their counter.
	numbers sync.Map

	mutex sync.Mutex
	// sent is the earliest time at which the current lifetime can have begun on the server.
	sent instant
}

// TryLock takes a lock, or returns [ErrConditionFailed] if it is taken. If the owner dies, the lock is free after the TTL.
// The context limits only this call. A call that fails or is cancelled takes up to 3 s more to free the lock that it may
// have taken. After that, the client keeps trying in the background.
//
// In a fleet, the database's durability must be require(k). Other nodes exclude only their own clients.
func (c *Client) TryLock(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	return c.TryLockWithValue(ctx, key, []byte(uniqueID()), ttl)
}

// TryLockWithValue is like [Client.TryLock], with a value such as a leader's address. Others get or watch the key to read it.
func (c *Client) TryLockWithValue(ctx context.Context, key string, value []byte, ttl time.Duration) (*Lease, error) {
	return c.tryLock(ctx, key, value, ttl, tryingLock)
}

func (c *Client) tryLock(ctx context.Context, key string, value []byte, ttl time.Duration, why purpose) (*Lease, error) {
	lease, err := c.acquire(ctx, key, value, ttl, why)
	// Even if an unanswered attempt takes the key later, nothing renews it, so it expires.
	if err != nil && asError(err).Code == "condition_failed" {
		taken, cause := asError(err), fmt.Errorf("the lock %s is taken", key)
		return nil, &Error{Code: "condition_failed", Outcome: NotWritten, Key: taken.Key, Reason: taken.Reason, Current: taken.Current, Final: taken.Final, cause: cause}
	}
	return lease, err
}

// Lock is like [Client.TryLock], but waits while the lock is taken, in no order among waiters.
//
// The wait outlasts every error whose Retry is true, including an unreachable server. If the context ends during such a
// failure, the call returns that error, which also matches the context's.
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	return c.LockWithValue(ctx, key, []byte(uniqueID()), ttl)
}

// LockWithValue is like [Client.TryLockWithValue], but waits as [Client.Lock] does.
func (c *Client) LockWithValue(ctx context.Context, key string, value []byte, ttl time.Duration) (*Lease, error) {
	polling := backoff{20 * time.Millisecond, time.Second}
	// last is why the latest complete attempt did not get the lock.
	var last *Error
	for pauses := polling; ; {
		lease, err := c.tryLock(ctx, key, value, ttl, awaitingLock)
		switch {
		case err == nil:
			return lease, nil
		case errors.Is(err, ErrConditionFailed):
			if last = invalid("the lock %s is still taken", key); c.watchLock(ctx, key) {
				pauses = polling
				continue
			}
		case asError(err).Retry:
			last = asError(err)
		case ctx.Err() == nil || last == nil || errors.Is(err, ErrMaybeWritten):
			return nil, err
		}
		if !sleep(ctx, pauses.next()) {
			if !errors.Is(last, context.Cause(ctx)) {
				last.cause = fmt.Errorf("%w: %w", last.cause, context.Cause(ctx))
			}
			return nil, last
		}
	}
}

// watchLock reports whether a taken lock changed in time. After a failure, as with a token that cannot read, the caller polls.
func (c *Client) watchLock(ctx context.Context, key string) bool {
	ctx, cancel := context.WithTimeout(ctx, maxLockWatch)
	defer cancel()
	watch, err := c.Watch(ctx, key, Exact())
	if err != nil {
		return false
	}
	defer watch.Close()
	next := func() EventKind { return (<-watch.Events()).Kind }
	if next() != EventPut || next() != EventListed {
		return false
	}
	kind := next()
	return kind == EventPut || kind == EventDelete
}

func (c *Client) acquire(ctx context.Context, key string, value []byte, ttl time.Duration, why purpose) (*Lease, error) {
	exclusive := why != registering
	if ttl < minLeaseTTL {
		return nil, invalid("the TTL of a lease must be at least %v, not %v", minLeaseTTL, ttl)
	}
	options := []Option{TTL(ttl), Request(uniqueID())}
	if exclusive {
		options = append(options, IfAbsent())
	}
	// The cleanup can outlive the call.
	value = slices.Clone(value)
	put := func(ctx context.Context) (Result, error) { return c.Put(ctx, key, value, options...) }
	lease, err := c.obtain(ctx, key, put, ttl, exclusive)
	if !exclusive || !errors.Is(err, ErrMaybeWritten) || asError(err).Code == "condition_failed" {
		return lease, err
	}
	failure, state := *asError(err), "may stay taken until the client can free it, or it expires"
	// Repeating the put reveals its dot.
	undo := c.cleanUp(func(ctx context.Context) error {
		written, err := c.Put(ctx, key, value, append(slices.Clip(options), Deadline(cleanupTime*2/3))...)
		// A peer shows an unconfirmed value, and the confirmation may never come.
		if err != nil && asError(err).dot != "" {
			written.Dot, err = asError(err).dot, nil
		}
		if err == nil {
			_, err = c.Delete(ctx, key, IfMatch(written.Dot))
		}
		return err
	})
	// A waiter's next attempt would only find its own value, so it spends its wait here.
	if why == awaitingLock {
		select {
		case <-undo.done:
		case <-ctx.Done():
		}
	}
	if undo.wait() {
		failure.Outcome, failure.Request, state = NotWritten, "", "was not left taken"
	}
	failure.cause = fmt.Errorf("%w; %s %s", failure.cause, key, state)
	return nil, &failure
}

func (c *Client) obtain(ctx context.Context, key string, write func(context.Context) (Result, error), ttl time.Duration, exclusive bool) (*Lease, error) {
	sent := readClocks()
	put, err := write(ctx)
	if err != nil {
		return nil, err
	}
	// With any other durability, each side of a partition would grant the lock.
	if exclusive && put.Durability != "" && !strings.HasPrefix(put.Durability, "require(") {
		const format = "a lock needs a database with the durability require(k), not %s"
		return nil, &Error{Outcome: Written, cause: fmt.Errorf(format, put.Durability)}
	}
	// Retries have used up much of the lifetime, which counts from the first attempt.
	if elapsed(sent) > term(ttl)/3 {
		sent = readClocks()
		if _, err := c.Touch(ctx, key, ttl, IfMatch(put.Dot)); err != nil {
			failure := *asError(err)
			if failure.Code == "condition_failed" {
				return nil, &Error{Code: failure.Code, Outcome: NotWritten, cause: fmt.Errorf("%s expired while it was acquired", key)}
			}
			failure.Outcome, failure.Request = Written, ""
			failure.cause = fmt.Errorf("%s was written, but cannot be renewed: %w", key, failure.cause)
			return nil, &failure
		}
	}
	l := &Lease{client: c, key: key, dot: put.Dot, ttl: ttl, sent: sent, hasOtherMembers: put.Durability != "" && len(c.servers) > 1}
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

// FencingNumber returns a number that is higher than that of every earlier owner, with which another system can reject their
// requests.
//
// The first call increments the key fencing-number below the lock's key, which is never deleted. It returns
// [ErrConditionFailed] if the lock's key no longer belongs to this lease. Later calls return the same number.
func (l *Lease) FencingNumber(ctx context.Context) (int64, error) {
	return l.FencingNumberAt(ctx, l.key+"/fencing-number")
}

// FencingNumberAt is like [Lease.FencingNumber], but counts in this key, for example to keep the counter out of a listing of
// leaders. All owners of the lock must use the same key.
func (l *Lease) FencingNumberAt(ctx context.Context, key string) (int64, error) {
	counter := normalKey(key)
	if counter == normalKey(l.key) {
		return 0, invalid("the fencing number needs another key than its lock %s", counter)
	}
	if number, found := l.numbers.Load(counter); found {
		return number.(int64), nil
	}
	var last uint64
	_, err := l.client.Update(ctx, counter, func(old *Entry) (_ []byte, err error) {
		if last = 0; old != nil {
			last, err = strconv.ParseUint(strings.TrimSpace(string(old.Value)), 10, 64)
		}
		if err != nil || last >= fencingLimit {
			return nil, fmt.Errorf("%s must hold a number of up to 18 digits; put the highest fencing number in use there", counter)
		}
		return strconv.AppendUint(nil, last+1, 10), nil
	})
	if err != nil {
		return 0, err
	}
	// Still the owner, so this increment precedes the next owner's. One batch could not span partitions.
	if _, err := l.client.Batch(ctx, []Op{l.Fence()}); err != nil {
		return 0, err
	}
	number, _ := l.numbers.LoadOrStore(counter, int64(last)+1)
	return number.(int64), nil
}

// Release stops renewing, and deletes the key unless it has passed to another owner. If the context has ended, as it often
// has in a deferred call, it waits up to 3 s more, and then the client keeps trying in the background.
func (l *Lease) Release(ctx context.Context) error {
	// A lease that has lapsed keeps that as its cause.
	if l.Held() {
		l.end(ErrClosed)
	}
	free := func(ctx context.Context) error {
		_, err := l.client.Delete(ctx, l.key, IfMatch(l.dot))
		return err
	}
	err := free(ctx)
	if err != nil && ctx.Err() != nil && l.client.cleanUp(free).wait() {
		return nil
	}
	if err != nil && asError(err).Code != "condition_failed" {
		return err
	}
	return nil
}

// remaining leaves out a fifth of the term, for clock error and for the owner's reaction. It needs the mutex.
func (l *Lease) remaining() time.Duration { return term(l.ttl)/5*4 - elapsed(l.sent) }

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

func (l *Lease) renew(sent instant) {
	for l.Held() {
		if delay := term(l.ttl)/3 - elapsedAtMost(sent); delay > 0 {
			sleep(l.ctx, min(delay, longestTimer))
			continue
		}
		sent = readClocks()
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
	options := []Option{TTL(l.ttl), IfMatch(l.dot), Request(uniqueID())}
	send := func() (Result, error) {
		touch, err := keyCall(http.MethodPatch, l.key, nil, options, "if_match ttl_ms")
		touch.urgent = true
		switch {
		case err != nil:
			return Result{}, err
		case l.hasOtherMembers:
			return l.client.race(l.ctx, touch, term(l.ttl)/10)
		}
		return l.client.write(l.ctx, touch)
	}
	for pauses := (backoff{20 * time.Millisecond, time.Second}); ; {
		switch result, err := send(); {
		case result.Dot != "":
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
