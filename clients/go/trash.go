package kvdb

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"strconv"
	"time"
)

// LostValue is a value in the server's trash.
type LostValue struct {
	Key, Dot string
	// Value is nil if the server no longer has the bytes.
	Value []byte
	// Loss is "deleted", "replaced", or "expiring" if a touch gave the value an expiry.
	Loss string
	// Written is when it was written, by its writer's clock. Lost is when the server lost it, by its own clock.
	Written, Lost time.Time
	// Remover is the peer id of the node that removed it. It and RemoverName are empty if the server does not know them.
	Remover, RemoverName string
	// Change is the id of the write that removed it, which all values of one batch or prefix deletion share. Among the
	// ids of one server, the greater string is the later change.
	Change string
}

// SkippedKey is a key that an undo did not restore.
type SkippedKey struct {
	Key string `json:"key"`
	// Reason is "has_value", "changed" (during the undo), "value_missing" or "too_new".
	Reason string `json:"reason"`
}

// Undone is the result of an undo. It is empty if the trash had no matching value.
type Undone struct {
	Restored int64 `json:"restored"`
	// Unchanged counts the keys that already had their value.
	Unchanged int64        `json:"unchanged"`
	Skipped   []SkippedKey `json:"skipped"`
	// OtherValues lists the keys for which the trash also has a different value, lost with or after the chosen one.
	OtherValues []string `json:"other_values"`
	// Incomplete says that the trash may lack losses of that time, so keys may be missing or have older values.
	Incomplete bool `json:"incomplete"`
	// WouldRestore lists, with [DryRun], the values that would return, without their bytes.
	WouldRestore []LostValue `json:"-"`
}

// Since makes an undo cover only the losses since this time. With [Overwrite], each key gets its latest value from before it.
func Since(start time.Time) Option {
	return Option{name: "since", value: strconv.FormatInt(max(start.UnixMilli(), 0), 10)}
}

// Within is like [Since], for this long before the server's time.
func Within(age time.Duration) Option { return duration("within_ms", "Within", age, 0, maxTTL) }

// Change makes an undo take exactly the values that one write removed, given the Change of a [LostValue]. Up to 1,000 keys
// or 1 MiB return in one atomic batch. It excludes [Since] and [Within].
func Change(id string) Option { return Option{name: "change", value: id} }

// Overwrite makes an undo also replace the value that a key has now.
func Overwrite() Option { return Option{name: "overwrite", value: "true"} }

// DryRun makes an undo write nothing, and list the values that would return.
func DryRun() Option { return Option{name: "dry_run", value: "true"} }

// Trash yields the values that the server has lost below a prefix, or with [Exact] at that one key, in key order.
// Like the other calls of the trash, it needs a client with one server, and the scope admin. An undo also needs write.
func (c *Client) Trash(ctx context.Context, prefix string, options ...Option) iter.Seq2[LostValue, error] {
	return func(yield func(LostValue, error) bool) {
		if err := c.listTrash(ctx, prefix, options, yield); err != nil {
			yield(LostValue{}, err)
		}
	}
}

func (c *Client) listTrash(ctx context.Context, prefix string, options []Option, yield func(LostValue, error) bool) error {
	params, err := collect(options, "exact")
	if err != nil {
		return err
	}
	if params.Has("exact") {
		params.Del("exact")
		params.Set("key", prefix)
	} else {
		params.Set("prefix", prefix)
	}
	for {
		var page struct {
			Entries []lostRecord
			Next    string
		}
		request := call{method: http.MethodGet, route: "trash", params: params}
		if err := c.askTrash(ctx, request, &page, func() bool { return page.Entries != nil }); err != nil {
			return err
		}
		for _, entry := range page.Entries {
			if !yield(entry.LostValue, nil) {
				return nil
			}
		}
		if page.Next == "" {
			return nil
		}
		params.Set("after", page.Next)
	}
}

// lostRecord is a lost value in JSON.
type lostRecord struct{ LostValue }

func (r *lostRecord) UnmarshalJSON(text []byte) error {
	var stored record
	if err := json.Unmarshal(text, &stored); err != nil {
		return err
	}
	var fields struct {
		Loss, Remover, Change string
		RemoverName           string `json:"remover_name"`
		LostMS                int64  `json:"lost_ms"`
		WrittenMS             int64  `json:"written_ms"`
	}
	err := json.Unmarshal(text, &fields)
	r.Key, r.Dot, r.Value = stored.Key, stored.Dot, stored.Value
	r.Loss, r.Lost, r.Remover, r.RemoverName = fields.Loss, time.UnixMilli(fields.LostMS), fields.Remover, fields.RemoverName
	r.Change = fields.Change
	r.Written = time.UnixMilli(fields.WrittenMS)
	return err
}

// Undo puts back the last value that a key has lost. If the key has a value now, it is skipped.
// It takes [Overwrite], [Force], [DryRun], [Since], [Within], [Change] and [Durability].
func (c *Client) Undo(ctx context.Context, key string, options ...Option) (Undone, error) {
	return c.undo(ctx, "key", key, options)
}

// UndoPrefix is like [Client.Undo] for the keys below a prefix, but needs [Since], [Within] or [Change]. It deletes no key.
// The call as a whole is not atomic, so repeat it with the same [Since] or [Change] after a failure.
func (c *Client) UndoPrefix(ctx context.Context, prefix string, options ...Option) (Undone, error) {
	return c.undo(ctx, "prefix", prefix, options)
}

func (c *Client) undo(ctx context.Context, parameter, path string, options []Option) (Undone, error) {
	undone := Undone{Skipped: []SkippedKey{}, OtherValues: []string{}}
	params, err := collect(options, "since within_ms change overwrite force dry_run durability")
	if err != nil {
		return undone, err
	}
	if params.Has("since") {
		params.Set("since_ms", params.Get("since"))
		params.Del("since")
	}
	params.Set(parameter, path)
	for {
		var page struct {
			Undone
			Listed []lostRecord `json:"would_restore"`
			Next   string
		}
		request := post("undo", params, nil)
		request.effect, request.repeat = "some keys may have been restored", unlessWritten
		if err := c.askTrash(ctx, request, &page, func() bool { return page.Skipped != nil }); err != nil {
			if undone.Restored == 0 {
				return undone, err
			}
			partial := *asError(err)
			partial.Outcome = MaybeWritten
			partial.cause = fmt.Errorf("the undo stopped after %d keys: %w", undone.Restored, err)
			return undone, &partial
		}
		undone.Restored += page.Restored
		undone.Unchanged += page.Unchanged
		undone.Skipped = append(undone.Skipped, page.Skipped...)
		undone.OtherValues = append(undone.OtherValues, page.OtherValues...)
		for _, entry := range page.Listed {
			undone.WouldRestore = append(undone.WouldRestore, entry.LostValue)
		}
		undone.Incomplete = undone.Incomplete || page.Incomplete
		if page.Next == "" {
			return undone, nil
		}
		params.Set("after", page.Next)
	}
}

// EmptyTrash erases this database's values from the server's trash, and returns their number. Other nodes keep theirs.
func (c *Client) EmptyTrash(ctx context.Context) (int64, error) {
	var emptied struct{ Erased *int64 }
	request := call{method: http.MethodDelete, route: "trash", effect: "the trash may have been emptied", repeat: unlessWritten}
	if err := c.askTrash(ctx, request, &emptied, func() bool { return emptied.Erased != nil }); err != nil {
		return 0, err
	}
	return *emptied.Erased, nil
}

func (c *Client) askTrash(ctx context.Context, request call, response any, isComplete func() bool) error {
	if len(c.servers) > 1 {
		return invalid("each standalone node has its own trash, and a fleet has only its backups; use one server")
	}
	return c.fetch(ctx, request, func(_ http.Header, body []byte) error {
		if json.Unmarshal(body, response) != nil || !isComplete() {
			return errNotKvdb
		}
		return nil
	})
}
