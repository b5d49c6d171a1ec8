package kvdb

import (
	"context"
	"encoding/json"
	"iter"
	"maps"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

const maxPageRecords = 1000

// List yields the entries below a prefix in key order, from one snapshot of the database or of each partition.
// The entries are streamed. If the server fails after the first was yielded, the listing ends with an error, unless it is [Paged].
// It also takes [After], [Start], [Reverse], [Limit], [KeysOnly], [Delimiter] and [Regex].
func (c *Client) List(ctx context.Context, prefix string, options ...Option) iter.Seq2[Entry, error] {
	return c.listing(ctx, "list", prefix, options, "after start reverse limit keys_only delimiter regex paged")
}

// Conflicts is like [Client.List], but yields only the keys whose siblings differ in their bytes or expiry.
// Each entry is its key's winner. [Client.Siblings] returns all values with their authors, and [Client.Resolve] merges them.
// It also takes [After] and [Limit].
func (c *Client) Conflicts(ctx context.Context, prefix string, options ...Option) iter.Seq2[Entry, error] {
	return c.listing(ctx, "conflicts", prefix, options, "after limit")
}

func (c *Client) listing(ctx context.Context, route, prefix string, options []Option, allowed string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		if err := c.list(ctx, route, prefix, options, allowed, yield); err != nil {
			yield(Entry{}, err)
		}
	}
}

func (c *Client) list(ctx context.Context, route, prefix string, options []Option, allowed string, yield func(Entry, error) bool) error {
	params, err := collect(options, readOptions+allowed)
	if err != nil {
		return err
	}
	start, direction, left := params.Get("start"), 1, math.MaxInt
	paged := params.Has("paged")
	params.Del("paged")
	params.Del("start")
	params.Set("prefix", prefix)
	if params.Has("reverse") {
		direction = -1
	}
	if limit, err := strconv.Atoi(params.Get("limit")); err == nil {
		left = limit
	}
	due := startDeadline(params)
	if start != "" && !params.Has("after") {
		if err := c.seek(ctx, due, params, start); err != nil {
			return err
		}
	}
	// A key may have been written just before the start, between the two requests.
	isEarly := func(entry Entry) bool {
		coversStart := entry.IsPrefix() && strings.HasPrefix(start, entry.Key)
		return start != "" && !coversStart && direction*strings.Compare(entry.Key, start) < 0
	}
	if !paged {
		// A server accepts no higher limit.
		if int64(left) > math.MaxUint32 {
			params.Del("limit")
		}
		return c.listSnapshot(ctx, call{method: http.MethodGet, route: route, params: params, deadline: due}, isEarly, yield)
	}
	for {
		params.Set("limit", strconv.Itoa(min(left, maxPageRecords)))
		entries, next, err := c.page(ctx, due, params)
		if err != nil {
			return err
		}
		slices.SortFunc(entries, func(a, b Entry) int { return direction * strings.Compare(a.Key, b.Key) })
		for _, entry := range entries {
			if isEarly(entry) {
				continue
			}
			if left--; !yield(entry, nil) || left == 0 {
				return nil
			}
		}
		if next == "" {
			return nil
		}
		params.Set("after", next)
		// The caller's time between pages does not count.
		due = startDeadline(params)
	}
}

// seek sets "after" to the key that precedes start, because a server has no inclusive start.
func (c *Client) seek(ctx context.Context, due deadline, params url.Values, start string) error {
	back := maps.Clone(params)
	back.Del("delimiter")
	back.Del("regex")
	back.Set("after", start)
	back.Set("reverse", strconv.FormatBool(!params.Has("reverse")))
	back.Set("limit", "1")
	back.Set("keys_only", "true")
	before, _, err := c.page(ctx, due, back)
	if len(before) > 0 {
		params.Set("after", before[0].Key)
	}
	return err
}

func (c *Client) page(ctx context.Context, due deadline, params url.Values) (entries []Entry, next string, err error) {
	err = c.fetch(ctx, call{method: http.MethodGet, route: "list-page", params: params, deadline: due}, func(_ http.Header, body []byte) error {
		var page struct {
			Keys     []record
			Prefixes []string
			Next     string
		}
		if json.Unmarshal(body, &page) != nil || page.Keys == nil {
			return errNotKvdb
		}
		for _, key := range page.Keys {
			entries = append(entries, key.Entry)
		}
		for _, prefix := range page.Prefixes {
			entries = append(entries, Entry{Key: prefix + "/"})
		}
		next = page.Next
		return nil
	})
	return entries, next, err
}
