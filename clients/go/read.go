package kvdb

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"iter"
	"net/http"
	"strconv"
	"time"
)

// Entry is a value at a key.
type Entry struct {
	Key   string
	Value []byte
	// Dot identifies the value's write in conditions.
	Dot string
	// Expires is a time by the server's clock; zero if the value does not expire.
	Expires time.Time
	// Author is the peer id of the node that wrote the value. Only [Client.Siblings] and [Client.Resolve] report it.
	Author string
}

// record is an entry in JSON.
type record struct{ Entry }

func (r *record) UnmarshalJSON(text []byte) (err error) {
	var fields struct {
		Key, Dot, Author, Encoding string
		Value                      *string
		ExpiresMS                  *int64 `json:"expires_ms"`
	}
	if err := json.Unmarshal(text, &fields); err != nil {
		return err
	}
	r.Key, r.Dot, r.Author = fields.Key, fields.Dot, fields.Author
	if fields.ExpiresMS != nil {
		r.Expires = time.UnixMilli(*fields.ExpiresMS)
	}
	if fields.Value != nil {
		r.Value = []byte(*fields.Value)
		if fields.Encoding == "base64" {
			r.Value, err = base64.StdEncoding.DecodeString(*fields.Value)
		}
	}
	return err
}

var errNotKvdb = errors.New("check that it is a kvdb node")

func (c *Client) readKey(ctx context.Context, route, key string, options []Option, parse func(http.Header, []byte) error) error {
	params, err := collect(options, readOptions)
	if err != nil {
		return err
	}
	params.Set("key", key)
	return c.fetch(ctx, call{method: http.MethodGet, route: route, params: params}, parse)
}

// Get returns the key's winning value, or [ErrNotFound].
func (c *Client) Get(ctx context.Context, key string, options ...Option) (Entry, error) {
	var entry Entry
	err := c.readKey(ctx, "keys", key, options, func(header http.Header, body []byte) error {
		dot := header.Get("kvdb-dot")
		if dot == "" {
			return errNotKvdb
		}
		entry = Entry{Key: key, Value: body, Dot: dot}
		if expires, err := strconv.ParseInt(header.Get("kvdb-expires-ms"), 10, 64); err == nil {
			entry.Expires = time.UnixMilli(expires)
		}
		return nil
	})
	return entry, err
}

// Siblings returns the key's concurrent values, winner first, and none if the key is absent.
func (c *Client) Siblings(ctx context.Context, key string, options ...Option) ([]Entry, error) {
	var entries []Entry
	err := c.readKey(ctx, "siblings", key, options, func(_ http.Header, body []byte) error {
		var found struct{ Siblings []record }
		if json.Unmarshal(body, &found) != nil || found.Siblings == nil {
			return errNotKvdb
		}
		for _, sibling := range found.Siblings {
			sibling.Key = key
			entries = append(entries, sibling.Entry)
		}
		return nil
	})
	return entries, err
}

// List yields the entries below a prefix in key order, and ends after an error.
// Each page of up to 1,000 entries is read from its own snapshot. It also takes [After] and [Reverse].
func (c *Client) List(ctx context.Context, prefix string, options ...Option) iter.Seq2[Entry, error] {
	type page struct {
		Keys []record
		Next *string
	}
	return func(yield func(Entry, error) bool) {
		params, err := collect(options, readOptions+"after reverse")
		if err != nil {
			yield(Entry{}, err)
			return
		}
		params.Set("prefix", prefix)
		for {
			var found page
			err := c.fetch(ctx, call{method: http.MethodGet, route: "list-page", params: params}, func(_ http.Header, body []byte) error {
				if found = (page{}); json.Unmarshal(body, &found) != nil || found.Keys == nil {
					return errNotKvdb
				}
				return nil
			})
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for _, key := range found.Keys {
				if !yield(key.Entry, nil) {
					return
				}
			}
			if found.Next == nil {
				return
			}
			params.Set("after", *found.Next)
		}
	}
}
