package kvdb

// Single-key calls as items of get-many and write-many.

import (
	"encoding/json"
	"net/http"
	"net/url"
	"strings"
	"unicode/utf8"
)

// itemKind separates the calls that never share a request.
type itemKind int

const (
	getItem itemKind = iota
	writeItem
	// Conditional writes can wait seconds for their decider, and must not delay other writes.
	conditionalItem
	itemKinds
)

// canShare reports whether an attempt means the same as an item of a shared request.
func (c *Client) canShare(call call) bool {
	hasItemForm := call.accept != nil && call.method != http.MethodHead && call.method != http.MethodPatch &&
		!call.params.Has("keep_ttl") && utf8.ValidString(call.params.Get("key"))
	// A retry's age and the time limit of MaxDelay apply to a whole request.
	isTimed := !call.began.IsZero() || (c.maxDelay > 0 && call.isChange())
	return hasItemForm && !isTimed && call.size() <= maxItemBytes
}

func (c call) kind() itemKind {
	switch {
	case !c.isChange():
		return getItem
	case c.hasPrecondition():
		return conditionalItem
	}
	return writeItem
}

func (c call) size() int { return len(c.params.Get("key")) + len(c.params.Get("seen")) + len(c.body) }

// sharedParams returns the parameters that apply to a whole request.
func (c call) sharedParams() url.Values {
	shared := url.Values{}
	for name, values := range c.params {
		if name != "key" && name != "request" && name != "ttl_ms" && name != "seen" {
			shared[name] = values
		}
	}
	return shared
}

// itemWrite is a put or delete in JSON. It is much cheaper to encode than an [Op].
type itemWrite struct {
	Op struct {
		Put      *string     `json:"put,omitempty"`
		Delete   *string     `json:"delete,omitempty"`
		Value    *[]byte     `json:"value,omitempty"`
		Encoding string      `json:"encoding,omitempty"`
		TTL      json.Number `json:"ttl_ms,omitempty"`
		IfAbsent bool        `json:"if_absent,omitempty"`
		IfMatch  string      `json:"if_match,omitempty"`
		Seen     *[]string   `json:"seen,omitempty"`
	} `json:"op"`
	Request string `json:"request"`
}

func (c call) asItemWrite() itemWrite {
	write := itemWrite{Request: c.params.Get("request")}
	op, key, value := &write.Op, c.params.Get("key"), c.body
	if value == nil {
		value = []byte{}
	}
	if c.method == http.MethodPut {
		op.Put, op.Value, op.Encoding = &key, &value, "base64"
	} else {
		op.Delete = &key
	}
	op.TTL = json.Number(c.params.Get("ttl_ms"))
	op.IfAbsent, op.IfMatch = c.header.Get("If-None-Match") != "", strings.Trim(c.header.Get("If-Match"), `"`)
	if c.params.Has("seen") {
		seen := splitDots(c.params.Get("seen"))
		op.Seen = &seen
	}
	return write
}

// sharedCall returns the request for the items of a group.
func sharedCall(kind itemKind, items []*item) call {
	var request struct {
		Keys   []string    `json:"keys,omitempty"`
		Writes []itemWrite `json:"writes,omitempty"`
	}
	route := "write-many"
	for _, item := range items {
		if kind == getItem {
			route, request.Keys = "get-many", append(request.Keys, item.call.params.Get("key"))
		} else {
			request.Writes = append(request.Writes, item.call.asItemWrite())
		}
	}
	body, _ := json.Marshal(request)
	return post(route, items[0].call.sharedParams(), body)
}

// itemResult has one of its fields.
type itemResult struct {
	Found   *record
	Absent  *struct{}
	Written *receipt
	Error   *problem
}

// parseResults decodes the response to this many items. Large values end the results of gets early.
func parseResults(kind itemKind, body []byte, count int) ([]itemResult, error) {
	var got struct{ Results []itemResult }
	least := count
	if kind == getItem {
		least = 1
	}
	if json.Unmarshal(body, &got) != nil || len(got.Results) < least || len(got.Results) > count {
		return nil, errNotKvdb
	}
	for _, result := range got.Results {
		succeeded := result.Written != nil
		if kind == getItem {
			succeeded = result.Found != nil || result.Absent != nil
		}
		if !succeeded && result.Error == nil {
			return nil, errNotKvdb
		}
	}
	return got.Results, nil
}
