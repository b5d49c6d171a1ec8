package kvdb

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"
)

const maxSwapAttempts = 200

// Result describes a successful write.
type Result struct {
	// Dot identifies the write; empty if it changed nothing. If a server before 0.7.0 reports that a simultaneous put
	// replaced the value, it ends in "-replaced". It then works with [At], but matches no value in [IfMatch] or [Seen].
	Dot string
	// Confirmed is false if a write with the durability prefer(k) reached fewer holders.
	Confirmed bool
	// Durability is the level that a fleet applied; empty elsewhere.
	Durability string
}

// receipt is a result in JSON.
type receipt struct {
	Dot, Op, Durability string
	Ops                 []string
	Confirmed           *bool
	ServedBy            string `json:"served_by"`
	// Shared is whether the write took a lock that other peers can take too.
	Shared bool
}

// initialLogger is the default logger of a program that has not set up logging, in which this package prints nothing.
var initialLogger = slog.Default()

var warnOfSharedLock = sync.OnceFunc(func() {
	if slog.Default() == initialLogger {
		return
	}
	slog.Warn("kvdb: a lock in a database that is shared between peers excludes nobody on another peer; take it at one peer only, or use a fleet")
})

func (r receipt) result() Result {
	if r.Shared {
		warnOfSharedLock()
	}
	if r.Op == "absent" {
		r.Dot = ""
	} else if r.Op == "replaced" || slices.Contains(r.Ops, "replaced") {
		r.Dot += replacedSuffix
	}
	return Result{r.Dot, r.Confirmed == nil || *r.Confirmed, r.Durability}
}

// Put writes a value. It also takes [TTL], [IfAbsent], [IfMatch] and [Seen].
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...Option) (Result, error) {
	return c.writeKey(ctx, http.MethodPut, key, value, options, "ttl_ms if_absent if_match seen")
}

// Delete deletes a key, and reports whether it had a value. It also takes [IfMatch] and [Seen].
func (c *Client) Delete(ctx context.Context, key string, options ...Option) (found bool, err error) {
	result, err := c.writeKey(ctx, http.MethodDelete, key, nil, options, "if_match seen")
	return result.Dot != "", err
}

// Touch sets a new time to live, and reports whether the key had a value. The value keeps its dot. It also takes [IfMatch].
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration, options ...Option) (found bool, err error) {
	return c.touch(ctx, key, TTL(ttl), options)
}

// Persist is like [Client.Touch], but removes the expiry.
func (c *Client) Persist(ctx context.Context, key string, options ...Option) (found bool, err error) {
	return c.touch(ctx, key, Option{name: "no_ttl", value: "true"}, options)
}

func (c *Client) touch(ctx context.Context, key string, lifetime Option, options []Option) (bool, error) {
	if _, err := collect(options, writeOptions+"if_match"); err != nil {
		return false, err
	}
	result, err := c.writeKey(ctx, http.MethodPatch, key, nil, append(slices.Clip(options), lifetime), "if_match ttl_ms no_ttl")
	return result.Dot != "", err
}

func (c *Client) writeKey(ctx context.Context, method, key string, value []byte, options []Option, allowed string) (Result, error) {
	call, err := keyCall(method, key, value, options, allowed)
	if err != nil {
		return Result{}, err
	}
	return c.write(ctx, call)
}

func keyCall(method, key string, value []byte, options []Option, allowed string) (call, error) {
	params, err := collect(options, writeOptions+allowed)
	if err != nil {
		return call{}, err
	}
	header := http.Header{}
	if params.Has("if_absent") {
		header.Set("If-None-Match", "*")
	} else if params.Has("if_match") {
		header.Set("If-Match", `"`+params.Get("if_match")+`"`)
	}
	params.Del("if_absent")
	params.Del("if_match")
	params.Set("key", key)
	// The transport may still read the body after an aborted attempt.
	return call{method: method, route: "keys", params: params, header: header, body: slices.Clone(value)}, nil
}

func (c *Client) write(ctx context.Context, call call) (Result, error) {
	if call.params.Has("request") {
		// An earlier call may have named a process for this id.
		call.process = "none"
	} else {
		call.params.Set("request", uniqueID())
		call.process = c.servers[c.current.Load()].process.name()
	}
	var result Result
	err := c.fetch(ctx, call, func(_ http.Header, body []byte) error { return result.parse(body) })
	return result, err
}

func (r *Result) parse(body []byte) error {
	var written receipt
	if json.Unmarshal(body, &written) != nil || (written.Op == "" && written.Ops == nil) {
		return errNotKvdb
	}
	*r = written.result()
	return nil
}

// uniqueID begins with the time, because a server indexes such request ids much more cheaply than random ones.
func uniqueID() string { return fmt.Sprintf("%016x%016x", time.Now().UnixMicro(), rand.Uint64()) }

// Op is a put or a delete in a batch.
type Op struct {
	fields map[string]any
	err    error
}

// PutOp is a put in a batch. It takes [TTL], [IfAbsent], [IfMatch] and [Seen].
func PutOp(key string, value []byte, options ...Option) Op {
	fields := map[string]any{"put": key, "value": base64.StdEncoding.EncodeToString(value), "encoding": "base64"}
	return newOp(key, fields, options, "ttl_ms if_absent if_match seen")
}

// DeleteOp is a delete in a batch. It takes [IfMatch] and [Seen].
func DeleteOp(key string, options ...Option) Op {
	return newOp(key, map[string]any{"delete": key}, options, "if_match seen")
}

func newOp(key string, fields map[string]any, options []Option, allowed string) Op {
	// JSON encoding would replace the invalid bytes, and so name another key.
	if !utf8.ValidString(key) {
		return Op{err: invalid("the key %q is not UTF-8", key)}
	}
	params, err := collect(options, allowed)
	for name := range params {
		switch value := params.Get(name); name {
		case "if_match":
			fields[name] = value
		case "seen":
			fields[name] = append([]string{}, strings.FieldsFunc(value, func(r rune) bool { return r == ',' })...)
		default:
			fields[name] = json.RawMessage(value)
		}
	}
	return Op{fields, err}
}

// Batch applies all ops atomically, or none if a condition fails.
func (c *Client) Batch(ctx context.Context, ops []Op, options ...Option) (Result, error) {
	params, err := collect(options, writeOptions)
	if err != nil {
		return Result{}, err
	}
	encoded, err := encodeOps(ops)
	if err != nil {
		return Result{}, err
	}
	return c.write(ctx, post("batch", params, fmt.Appendf(nil, `{"ops":[%s]}`, bytes.Join(encoded, []byte(",")))))
}

func encodeOps(ops []Op) (encoded [][]byte, err error) {
	encoded = make([][]byte, len(ops))
	for index, op := range ops {
		if op.err != nil {
			return nil, op.err
		}
		if op.fields == nil {
			return nil, invalid("op %d is empty; create it with PutOp or DeleteOp", index)
		}
		if encoded[index], err = json.Marshal(op.fields); err != nil {
			return nil, invalid("op %d is invalid: %w", index, err)
		}
	}
	return encoded, nil
}

// Update replaces the key's winning value with the result of change by compare-and-swap, and returns the new value.
//
// change gets nil for an absent key. It runs again whenever another write came first, up to 200 times. If it fails, Update
// writes nothing and returns an error that wraps its error. Without a [TTL], the value keeps its expiry.
// Siblings stay, unless a fleet has ordered them before the winner. It also takes [Durability].
func (c *Client) Update(ctx context.Context, key string, change func(old *Entry) ([]byte, error), options ...Option) ([]byte, error) {
	value, _, err := c.swap(ctx, key, options, func(old []Entry) ([]byte, int, error) {
		if len(old) == 0 {
			value, err := change(nil)
			return value, 0, err
		}
		value, err := change(&old[0])
		return value, 1, err
	})
	return value, err
}

// Resolve replaces the key's siblings with the result of merge, as [Client.Update] does. It writes nothing without a conflict.
func (c *Client) Resolve(ctx context.Context, key string, merge func(siblings []Entry) ([]byte, error), options ...Option) (value []byte, resolved bool, err error) {
	return c.swap(ctx, key, options, func(old []Entry) ([]byte, int, error) {
		differs := func(entry Entry) bool {
			return !slices.Equal(entry.Value, old[0].Value) || !entry.Expires.Equal(old[0].Expires)
		}
		if !slices.ContainsFunc(old, differs) {
			return nil, -1, nil
		}
		value, err := merge(old)
		return value, len(old), err
	})
}

// swap replaces as many of the first siblings as decide says. A negative count ends it without a write.
func (c *Client) swap(ctx context.Context, key string, options []Option, decide func([]Entry) ([]byte, int, error)) ([]byte, bool, error) {
	params, err := collect(options, "ttl_ms durability")
	if err != nil {
		return nil, false, err
	}
	pauses := backoff{2 * time.Millisecond, 250 * time.Millisecond}
	for attempt := 1; ; attempt++ {
		old, err := c.Siblings(ctx, key)
		if err != nil {
			return nil, false, err
		}
		value, count, err := decide(slices.Clone(old))
		if err != nil {
			return nil, false, invalid("%s was not changed: %w", key, err)
		}
		if count < 0 {
			return nil, false, nil
		}
		condition, seen := IfAbsent(), []string{}
		for _, entry := range old[:count] {
			condition, seen = IfMatch(old[0].Dot), append(seen, entry.Dot)
		}
		put := append(slices.Clip(options), condition, Seen(seen...))
		if !params.Has("ttl_ms") {
			put = append(put, Option{name: "keep_ttl", value: "true"})
		}
		if _, err = c.writeKey(ctx, http.MethodPut, key, value, put, "ttl_ms keep_ttl if_absent if_match seen"); err == nil {
			return value, true, nil
		}
		if !errors.Is(err, ErrConditionFailed) || attempt == maxSwapAttempts {
			return nil, false, err
		}
		if !sleep(ctx, pauses.next()) {
			return nil, false, ended(ctx)
		}
	}
}
