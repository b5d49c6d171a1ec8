package kvdb

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"unicode/utf8"
)

const (
	maxManyItems = 256
	// A larger write gets a request of its own.
	maxPageBytes = 1 << 20
)

// GetMany returns the winning value of each key, in order and in few requests; nil if the key is absent.
// The values do not form a snapshot.
func (c *Client) GetMany(ctx context.Context, keys []string, options ...Option) ([]*Entry, error) {
	params, err := collect(options, readOptions)
	if err != nil {
		return nil, err
	}
	for _, key := range keys {
		if !utf8.ValidString(key) {
			return nil, invalid("the key %q is not UTF-8", key)
		}
	}
	entries, limit := make([]*Entry, 0, len(keys)), startDeadline(params)
	for len(entries) < len(keys) {
		page := keys[len(entries):min(len(entries)+maxManyItems, len(keys))]
		body, _ := json.Marshal(map[string][]string{"keys": page})
		var refusal error
		read := post("get-many", params, body)
		read.deadline = limit
		err := c.fetch(ctx, read, func(_ http.Header, body []byte) error {
			var got struct {
				Results []struct {
					Found  *record
					Absent *struct{}
					Error  *problem
				}
			}
			// Large values end the results early.
			if json.Unmarshal(body, &got) != nil || len(got.Results) == 0 || len(got.Results) > len(page) {
				return errNotKvdb
			}
			for _, result := range got.Results {
				if result.Found == nil && result.Absent == nil && result.Error == nil {
					return errNotKvdb
				}
			}
			for index, result := range got.Results {
				switch {
				case result.Error != nil:
					refusal = result.Error.asError()
					return nil
				case result.Found != nil:
					result.Found.Key = normalKey(page[index])
					entries = append(entries, &result.Found.Entry)
				default:
					entries = append(entries, nil)
				}
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
		if refusal != nil {
			return nil, refusal
		}
	}
	return entries, nil
}

// WriteResult is the result of one op of [Client.WriteMany].
type WriteResult struct {
	Result
	// Err is nil if the op succeeded.
	Err error
}

// singleWrite is an op with its own request id, retries and outcome.
type singleWrite struct {
	result  *WriteResult
	request string
	json    []byte
	unknown bool
}

func (w *singleWrite) fail(err *Error) {
	w.unknown = w.unknown || err.Outcome != NotWritten
	w.result.Err = final(*err, w.request, w.unknown)
}

// WriteMany applies any number of ops in few requests, neither atomically nor in order. It takes [Durability] and [Deadline].
//
// It returns a result for each op, and also an error if any op failed. That error matches [ErrMaybeWritten] unless no op
// was written.
// If an argument is invalid, it sends nothing and returns no results.
func (c *Client) WriteMany(ctx context.Context, ops []Op, options ...Option) ([]WriteResult, error) {
	params, err := collect(options, "durability deadline_ms")
	if err != nil {
		return nil, err
	}
	encoded, err := encodeOps(ops)
	if err != nil {
		return nil, err
	}
	results, writes := make([]WriteResult, len(ops)), make([]*singleWrite, len(ops))
	for index, op := range encoded {
		id := uniqueID()
		writes[index] = &singleWrite{result: &results[index], request: id, json: fmt.Appendf(nil, `{"op":%s,"request":%q}`, op, id)}
	}
	request := post("write-many", params, nil)
	request.deadline = startDeadline(params)
	for len(writes) > 0 {
		count := pageLength(writes)
		pending := writes[:count]
		writes = writes[count:]
		request.body = encodePage(pending)
		request.process = c.servers[c.current.Load()].process.name()
		last := c.retry(ctx, request, func(server *server) (err *Error, again bool) {
			pending, err = c.writePage(ctx, server, request, pending)
			request.body = encodePage(pending)
			return err, true
		})
		if last == nil {
			continue
		}
		if ctx.Err() != nil {
			for _, write := range pending {
				write.fail(ended(ctx))
			}
		}
		for _, write := range writes {
			write.fail(temporary(NotWritten, "not sent, because earlier writes of the call kept failing: %w", last.cause))
		}
		break
	}
	return results, checkWrites(results)
}

// checkWrites returns an error if any write has failed. Its outcome covers all writes.
func checkWrites(results []WriteResult) error {
	var failures []*Error
	for _, result := range results {
		if result.Err != nil {
			failures = append(failures, asError(result.Err))
		}
	}
	if len(failures) == 0 {
		return nil
	}
	first := failures[0]
	err := &Error{Code: first.Code, Outcome: MaybeWritten, Retry: true}
	outcomes := map[Outcome]int{Written: len(results) - len(failures)}
	for _, failure := range failures {
		outcomes[failure.Outcome]++
		err.Retry = err.Retry && failure.Retry
		if failure.Code != first.Code {
			err.Code = ""
		}
	}
	switch len(results) {
	case outcomes[NotWritten]:
		err.Outcome = NotWritten
	case outcomes[Written]:
		err.Outcome = Written
	}
	if errors.Is(err, ErrConditionFailed) {
		err.Key, err.Reason, err.Current = first.Key, first.Reason, first.Current
	}
	// Wrapping the first error itself would let errors.Is take its outcome for that of the call.
	err.cause = fmt.Errorf("%d of %d writes failed (%d written, %d maybe written, %d not written); first error: %w",
		len(failures), len(results), outcomes[Written], outcomes[MaybeWritten], outcomes[NotWritten], first.cause)
	return err
}

func pageLength(writes []*singleWrite) int {
	size := 0
	for index, write := range writes {
		if size += len(write.json); index == maxManyItems || (index > 0 && size > maxPageBytes) {
			return index
		}
	}
	return len(writes)
}

func encodePage(page []*singleWrite) []byte {
	items := make([][]byte, len(page))
	for index, write := range page {
		items[index] = write.json
	}
	return fmt.Appendf(nil, `{"writes":[%s]}`, bytes.Join(items, []byte(",")))
}

// writePage makes one attempt, and returns the writes that failed temporarily, with the error of one.
func (c *Client) writePage(ctx context.Context, server *server, request call, page []*singleWrite) (pending []*singleWrite, cause *Error) {
	var got struct {
		Results []struct {
			Written *receipt
			Error   *problem
		}
	}
	failure := c.attempt(ctx, server, request, whole(func(_ http.Header, body []byte) error {
		if json.Unmarshal(body, &got) != nil || len(got.Results) != len(page) {
			return errNotKvdb
		}
		for _, result := range got.Results {
			if result.Written == nil && result.Error == nil {
				return errNotKvdb
			}
		}
		return nil
	}))
	for index, write := range page {
		err := failure
		if err == nil && got.Results[index].Error != nil {
			err = got.Results[index].Error.asError()
		}
		if err == nil {
			*write.result = WriteResult{Result: got.Results[index].Written.result()}
			c.observe(server, got.Results[index].Written.ServedBy)
		} else if write.fail(err); err.Retry {
			pending, cause = append(pending, write), err
		}
	}
	return pending, cause
}

// DeletePrefix deletes the keys below a prefix, and returns their number. A failed call may have deleted some of them.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (deleted int64, err error) {
	call := post("delete-prefix", url.Values{"prefix": {prefix}}, nil)
	call.effect, call.repeat = "some keys may have been deleted", unlessWritten
	err = c.fetch(ctx, call, func(_ http.Header, body []byte) error {
		var got struct{ Deleted *int64 }
		if json.Unmarshal(body, &got) != nil || got.Deleted == nil {
			return errNotKvdb
		}
		deleted = *got.Deleted
		return nil
	})
	return deleted, err
}
