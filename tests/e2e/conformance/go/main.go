// The driver of the Go client; see driver.py.
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	kvdb "kvdb.invalid/kvdb.git/clients/go"
)

type object = map[string]any

type request struct {
	Op, Key                               string
	On                                    int
	Value                                 []byte
	Path                                  string
	Stream                                bool
	Version, Change                       *string
	Ticket, Peer                          string
	Merge, Force, Overwrite, Owned        bool
	DryRun                                bool `json:"dry_run"`
	Ops, Unawaited                        []request
	Keys, Servers, Seen                   []string
	Database, Token, CA, Cert             string
	At, After, Start, Request, Durability *string
	Stale, Confirmed, Reverse, Exact      bool
	Siblings                              bool
	Regex                                 *string
	Delimiter, Paged                      bool
	Limit, Uses                           int
	Amount                                int64

	ReadOnly bool    `json:"read_only"`
	NewGroup bool    `json:"new_group"`
	Leave    bool    `json:"leave_group"`
	SetAside bool    `json:"set_aside"`
	CertKey  string  `json:"cert_key"`
	IfAbsent bool    `json:"if_absent"`
	IfMatch  *string `json:"if_match"`
	KeysOnly bool    `json:"keys_only"`
	Probe    int64   `json:"probe_timeout_ms"`
	MaxDelay int64   `json:"max_delay_ms"`
	Timeout  *int64  `json:"timeout_ms"`
	Retry    int64   `json:"retry_ms"`
	Until    int64   `json:"until_ms"`
	TTL      *int64  `json:"ttl_ms"`
	Deadline *int64  `json:"deadline_ms"`
	Wait     *int64  `json:"wait_ms"`
	Since    *int64  `json:"since_ms"`
	Within   *int64  `json:"within_ms"`
}

var (
	ctx     = context.Background()
	objects []any
	// marks has each map's channel from its last op "mark".
	marks = map[*kvdb.LocalMap]<-chan struct{}{}
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func ms(count int64) time.Duration { return time.Duration(count) * time.Millisecond }

func orNull(text string) any {
	if text == "" {
		return nil
	}
	return text
}

func keep(created any, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	objects = append(objects, created)
	result := object{"handle": len(objects) - 1}
	if lease, ok := created.(*kvdb.Lease); ok {
		result["dot"] = lease.Dot()
	}
	return result, nil
}

func entry(e kvdb.Entry) object {
	result := object{"key": e.Key, "value": e.Value, "dot": orNull(e.Dot), "author": orNull(e.Author), "expires_ms": nil}
	if !e.Expires.IsZero() {
		result["expires_ms"] = e.Expires.UnixMilli()
	}
	return result
}

func fileVersion(v kvdb.FileVersion) object {
	return object{"id": v.ID, "length": v.Length, "sha256": v.SHA256, "modified_ms": v.Modified.UnixMilli()}
}

func fileInfo(file kvdb.FileInfo) object {
	versions := []object{}
	for _, version := range file.Versions {
		versions = append(versions, fileVersion(version))
	}
	unfinished := []object{}
	for _, u := range file.Unfinished {
		unfinished = append(unfinished, object{"id": u.ID, "stored": u.Stored, "modified_ms": u.Modified.UnixMilli(), "own": u.Own, "damaged": u.Damaged})
	}
	return object{"key": file.Key, "versions": versions, "unfinished": unfinished}
}

func written(result kvdb.Result, err error) (any, error) {
	return object{"dot": orNull(result.Dot), "confirmed": result.Confirmed}, err
}

func (r request) options() (options []kvdb.Option) {
	flag := func(set bool, option kvdb.Option) {
		if set {
			options = append(options, option)
		}
	}
	text := func(value *string, option func(string) kvdb.Option) {
		if value != nil {
			options = append(options, option(*value))
		}
	}
	duration := func(value *int64, option func(time.Duration) kvdb.Option) {
		if value != nil {
			options = append(options, option(ms(*value)))
		}
	}
	flag(r.ReadOnly, kvdb.ReadOnly())
	flag(r.Uses > 0, kvdb.Uses(r.Uses))
	flag(r.Owned, kvdb.Owned())
	flag(r.NewGroup, kvdb.NewGroup())
	flag(r.Leave, kvdb.LeaveGroup())
	flag(r.SetAside, kvdb.SetAside())
	flag(r.Merge, kvdb.Merge())
	flag(r.Force, kvdb.Force())
	flag(r.Overwrite, kvdb.Overwrite())
	flag(r.DryRun, kvdb.DryRun())
	duration(r.Within, kvdb.Within)
	if r.Since != nil {
		options = append(options, kvdb.Since(time.UnixMilli(*r.Since)))
	}
	flag(r.Stale, kvdb.Stale())
	flag(r.Confirmed, kvdb.Confirmed())
	flag(r.Reverse, kvdb.Reverse())
	flag(r.Exact, kvdb.Exact())
	flag(r.Siblings, kvdb.Siblings())
	flag(r.IfAbsent, kvdb.IfAbsent())
	flag(r.Seen != nil, kvdb.Seen(r.Seen...))
	flag(r.KeysOnly, kvdb.KeysOnly())
	flag(r.Delimiter, kvdb.Delimiter())
	flag(r.Paged, kvdb.Paged())
	flag(r.Limit > 0, kvdb.Limit(r.Limit))
	text(r.At, kvdb.At)
	text(r.Version, kvdb.Version)
	text(r.Change, kvdb.Change)
	text(r.After, kvdb.After)
	if r.Op == "scan" {
		text(r.Start, kvdb.Start)
	} else {
		text(r.Start, kvdb.From)
	}
	text(r.Regex, kvdb.Regex)
	text(r.Request, kvdb.Request)
	text(r.Durability, kvdb.Durability)
	text(r.IfMatch, kvdb.IfMatch)
	duration(r.TTL, kvdb.TTL)
	duration(r.Deadline, kvdb.Deadline)
	return options
}

func (r request) ops() (ops []kvdb.Op) {
	for _, op := range r.Ops {
		switch op.Op {
		case "put":
			ops = append(ops, kvdb.PutOp(op.Key, op.Value, op.options()...))
		case "delete":
			ops = append(ops, kvdb.DeleteOp(op.Key, op.options()...))
		case "fence":
			ops = append(ops, objects[op.On].(*kvdb.Lease).Fence())
		}
	}
	return ops
}

func (r request) connect() (*kvdb.Client, error) {
	config := kvdb.Config{Servers: r.Servers, Database: r.Database, Token: r.Token, RetryFor: ms(r.Retry), NoRetry: r.Retry == 0}
	config.ProbeTimeout, config.MaxDelay = ms(r.Probe), ms(r.MaxDelay)
	if r.CA != "" {
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool(), NextProtos: []string{"h2", "http/1.1"}}
		config.TLS.RootCAs.AppendCertsFromPEM(must(os.ReadFile(r.CA)))
	}
	if r.Cert != "" {
		config.TLS.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair(r.Cert, r.CertKey))}
	}
	return kvdb.New(config)
}

func (r request) execute() (any, error) {
	switch r.Op {
	case "connect":
		return keep(r.connect())
	case "reset":
		for _, each := range objects {
			if db, ok := each.(*kvdb.Client); ok {
				db.Close()
			}
		}
		objects = nil
		return nil, nil
	case "close":
		if registration, ok := objects[r.On].(*kvdb.Registration); ok {
			return nil, registration.Close(ctx)
		}
		objects[r.On].(interface{ Close() }).Close()
		return nil, nil
	}
	switch on := objects[r.On].(type) {
	case *kvdb.Watch:
		event, open := <-on.Events()
		if open && r.Op == "next_count" {
			return []any{event.Key, event.Siblings}, nil
		}
		if open && r.Op == "next_end" {
			return []any{event.Kind, event.Key, event.BatchEnd}, nil
		}
		if open {
			result := entry(event.Entry)
			result["kind"], result["cursor"] = event.Kind, orNull(event.Cursor)
			return result, nil
		}
		if errors.Is(on.Err(), kvdb.ErrClosed) {
			return nil, nil
		}
		return nil, on.Err()
	case *kvdb.LocalMap:
		return r.onMap(on)
	case *kvdb.Registration:
		return on.Err() == nil, nil
	case *kvdb.Lease:
		return r.onLease(on)
	}
	return r.onClient(objects[r.On].(*kvdb.Client))
}

func (r request) onMap(local *kvdb.LocalMap) (any, error) {
	switch r.Op {
	case "mark":
		marks[local] = local.Changed()
		return nil, nil
	case "has_changed":
		return marks[local] != local.Changed(), nil
	}
	return snapshot(local)
}

// snapshot also checks that Get agrees with it, unless the map has changed meanwhile.
func snapshot(local *kvdb.LocalMap) (any, error) {
	changed := local.Changed()
	values, err := local.Snapshot()
	entries := []object{}
	agrees := true
	for key, value := range values {
		found, err := local.Get(key)
		agrees = agrees && err == nil && bytes.Equal(found, value)
		entries = append(entries, object{"key": key, "value": value})
	}
	select {
	case <-changed:
	default:
		if !agrees {
			panic("Get differs from Snapshot")
		}
	}
	return entries, err
}

func (r request) onLease(lease *kvdb.Lease) (any, error) {
	switch r.Op {
	case "held":
		return lease.Held(), nil
	case "release":
		return nil, lease.Release(ctx)
	case "cancelled_release":
		limited, cancel := context.WithTimeout(ctx, ms(*r.Wait))
		defer cancel()
		if err := lease.Release(limited); !errors.Is(err, context.DeadlineExceeded) {
			return nil, err
		}
		return nil, nil
	case "fencing_number":
		if r.Key != "" {
			return lease.FencingNumberAt(ctx, r.Key)
		}
		return lease.FencingNumber(ctx)
	case "wait_lost":
		select {
		case <-lease.Context().Done():
		case <-time.After(time.Until(time.UnixMilli(r.Until))):
		}
		return lease.Context().Err() != nil, nil
	}
	panic(r.Op)
}

func (r request) onClient(db *kvdb.Client) (any, error) {
	ctx := ctx
	if r.Wait != nil {
		limited, cancel := context.WithTimeout(ctx, ms(*r.Wait))
		defer cancel()
		ctx = limited
	}
	switch r.Op {
	case "database":
		return keep(db.Database(r.Database))
	case "get":
		found, err := db.Get(ctx, r.Key, r.options()...)
		if errors.Is(err, kvdb.ErrNotFound) {
			return nil, nil
		}
		return entry(found), err
	case "cancelled_get":
		_, err := db.Get(ctx, r.Key)
		if errors.Is(err, context.DeadlineExceeded) {
			return false, nil
		}
		return true, err
	case "siblings":
		siblings, err := db.Siblings(ctx, r.Key, r.options()...)
		entries := []object{}
		for _, sibling := range siblings {
			entries = append(entries, entry(sibling))
		}
		return entries, err
	case "author_names":
		siblings, err := db.Siblings(ctx, r.Key)
		names := []any{}
		for _, sibling := range siblings {
			names = append(names, orNull(sibling.AuthorName))
		}
		return names, err
	case "list", "scan":
		entries := []any{}
		for found, err := range db.List(ctx, r.Key, r.options()...) {
			if err != nil {
				return nil, err
			}
			if r.Op == "scan" {
				entries = append(entries, []any{found.Key, found.Size, string(found.Value)})
			} else {
				entries = append(entries, entry(found))
			}
		}
		return entries, nil
	case "put":
		return written(db.Put(ctx, r.Key, r.Value, r.options()...))
	case "put_all":
		results := make(chan error)
		for _, key := range r.Keys {
			go func() {
				_, err := db.Put(ctx, key, []byte(key))
				results <- err
			}()
		}
		var err error
		for range r.Keys {
			err = errors.Join(err, <-results)
		}
		return nil, err
	case "delete":
		return db.Delete(ctx, r.Key, r.options()...)
	case "touch":
		if r.TTL == nil {
			return db.Persist(ctx, r.Key, r.options()...)
		}
		ttl := ms(*r.TTL)
		r.TTL = nil
		return db.Touch(ctx, r.Key, ttl, r.options()...)
	case "add":
		return written(db.Add(ctx, r.Key, r.Amount, r.options()...))
	case "counter":
		return db.Counter(ctx, r.Key, r.options()...)
	case "batch":
		return written(db.Batch(ctx, r.ops(), r.options()...))
	case "head":
		found, err := db.Head(ctx, r.Key, r.options()...)
		if errors.Is(err, kvdb.ErrNotFound) {
			return nil, nil
		}
		return []any{found.Dot, found.Size, entry(found)["expires_ms"]}, err
	case "get_many":
		found, err := db.GetMany(ctx, r.Keys, r.options()...)
		entries := make([]object, len(found))
		for index, each := range found {
			if each != nil {
				entries[index] = entry(*each)
			}
		}
		return entries, err
	case "write_many":
		results, err := db.WriteMany(ctx, r.ops(), r.options()...)
		shown := make([]any, len(results))
		for index, each := range results {
			if shown[index], _ = written(each.Result, nil); each.Err != nil {
				shown[index] = describe(each.Err)
			}
		}
		if err != nil {
			return nil, failedWrites{err, shown}
		}
		return shown, nil
	case "trash":
		entries := []object{}
		for lost, err := range db.Trash(ctx, r.Key, r.options()...) {
			if err != nil {
				return nil, err
			}
			entries = append(entries, object{"key": lost.Key, "value": lost.Value, "loss": lost.Loss, "change": lost.Change, "remover_name": orNull(lost.RemoverName)})
		}
		return entries, nil
	case "undo":
		return undone(db.Undo(ctx, r.Key, r.options()...))
	case "undo_prefix":
		return undone(db.UndoPrefix(ctx, r.Key, r.options()...))
	case "put_file":
		if !r.Stream {
			return db.PutFile(ctx, r.Key, r.Path, r.options()...)
		}
		file := must(os.Open(r.Path))
		defer file.Close()
		return db.PutFileFrom(ctx, r.Key, file, r.options()...)
	case "get_file":
		if !r.Stream {
			version, err := db.GetFile(ctx, r.Key, r.Path, r.options()...)
			return fileVersion(version), err
		}
		file := must(os.Create(r.Path))
		defer file.Close()
		version, err := db.GetFileTo(ctx, r.Key, file, r.options()...)
		return fileVersion(version), err
	case "files":
		files := []object{}
		for file, err := range db.Files(ctx, r.Key) {
			if err != nil {
				return nil, err
			}
			files = append(files, fileInfo(file))
		}
		return files, nil
	case "delete_file":
		return db.DeleteFile(ctx, r.Key, r.options()...)
	case "delete_uploads":
		return db.DeleteUploads(ctx, r.Key, r.options()...)
	case "empty_trash":
		return db.EmptyTrash(ctx)
	case "delete_prefix":
		return db.DeletePrefix(ctx, r.Key)
	case "backlog":
		if r.Timeout != nil {
			return db.WaitSent(ctx, ms(*r.Timeout))
		}
		return db.Backlog(ctx)
	case "together":
		for _, each := range r.Unawaited {
			go each.onClient(db)
		}
		results, failures := make([]any, len(r.Ops)), make([]error, len(r.Ops))
		var running sync.WaitGroup
		for index, each := range r.Ops {
			running.Go(func() {
				results[index], failures[index] = each.onClient(db)
			})
		}
		running.Wait()
		return results, errors.Join(failures...)
	case "conflicts":
		entries := []any{}
		for found, err := range db.Conflicts(ctx, r.Key, r.options()...) {
			if err != nil {
				return nil, err
			}
			entries = append(entries, []any{found.Key, found.Siblings})
		}
		return entries, nil
	case "count_siblings":
		counts := []int{}
		for _, found := range readEveryWay(db, r.Key) {
			counts = append(counts, found.Siblings)
		}
		return counts, nil
	case "times":
		times := []int64{}
		for _, found := range readEveryWay(db, r.Key) {
			times = append(times, found.Time.UnixMilli())
		}
		return times, nil
	case "wait_synced":
		return nil, db.WaitSynced(ctx, ms(*r.Timeout))
	case "share_with_reach":
		ticket, reach, err := db.ShareWithReach(ctx)
		return []string{ticket, reach}, err
	case "share":
		if r.Peer != "" {
			return db.Share(ctx, kvdb.ForPeer(r.Peer))
		}
		return db.Share(ctx, r.options()...)
	case "tickets":
		return db.Tickets(ctx)
	case "revoke_ticket":
		return db.RevokeTicket(ctx, r.Ticket)
	case "subscribe":
		if r.Timeout != nil {
			r.Wait, r.Timeout = r.Timeout, nil
			return r.onClient(db)
		}
		return db.Subscribe(ctx, r.Ticket, r.options()...)
	case "pause":
		return nil, db.Pause(ctx)
	case "unsubscribe":
		return nil, db.Unsubscribe(ctx, r.options()...)
	case "subscribers":
		return db.Subscribers(ctx)
	case "make_read_only":
		return db.MakeReadOnly(ctx, r.Peer)
	case "remove_subscriber":
		return db.RemoveSubscriber(ctx, r.Peer)
	case "churn":
		for round := range r.Limit {
			must(db.Watch(ctx, r.Key)).Close()
			short, cancel := context.WithTimeout(ctx, time.Duration(round)*50*time.Microsecond)
			go db.Get(short, r.Key)
			_, _ = db.LocalMap(short, r.Key)
			cancel()
		}
		return nil, nil
	case "update":
		value, err := db.Update(ctx, r.Key, func(old *kvdb.Entry) ([]byte, error) {
			if old == nil {
				return r.Value, nil
			}
			return slices.Concat(old.Value, r.Value), nil
		}, r.options()...)
		return object{"value": value}, err
	case "resolve":
		value, resolved, err := db.Resolve(ctx, r.Key, func(siblings []kvdb.Entry) ([]byte, error) {
			var values [][]byte
			for _, sibling := range siblings {
				values = append(values, sibling.Value)
			}
			slices.SortFunc(values, bytes.Compare)
			return slices.Concat(values...), nil
		})
		if !resolved {
			return nil, err
		}
		return object{"value": value}, err
	case "watch":
		return keep(db.Watch(ctx, r.Key, r.options()...))
	case "local_map":
		if r.Siblings {
			return keep(db.LocalMapWithSiblings(ctx, r.Key))
		}
		return keep(db.LocalMap(ctx, r.Key))
	case "register":
		return keep(db.Register(ctx, r.Key, r.Value, ms(*r.TTL)))
	case "try_lock", "lock", "cancelled_lock":
		take, withValue, taken := db.Lock, db.LockWithValue, context.DeadlineExceeded
		if r.Op == "try_lock" {
			take, withValue, taken = db.TryLock, db.TryLockWithValue, kvdb.ErrConditionFailed
		}
		if r.Value != nil {
			take = func(ctx context.Context, key string, ttl time.Duration) (*kvdb.Lease, error) {
				return withValue(ctx, key, r.Value, ttl)
			}
		}
		lease, err := take(ctx, r.Key, ms(*r.TTL))
		if errors.Is(err, taken) && (r.Op == "cancelled_lock" || describe(err)["retry"] == false) {
			return nil, nil
		}
		return keep(lease, err)
	}
	panic(r.Op)
}

func readEveryWay(db *kvdb.Client, key string) (entries []kvdb.Entry) {
	found := append(must(db.Siblings(ctx, key)), must(db.Get(ctx, key)), must(db.Head(ctx, key)), *must(db.GetMany(ctx, []string{key}))[0])
	for listed, err := range db.List(ctx, "/") {
		found = append(found, must(listed, err))
	}
	watch := must(db.Watch(ctx, key, kvdb.Exact()))
	defer watch.Close()
	for _, each := range append(found, (<-watch.Events()).Entry) {
		if each.Key == key {
			entries = append(entries, each)
		}
	}
	return entries
}

// failedWrites is the error of WriteMany, with the results that the call returned beside it.
type failedWrites struct {
	error
	results []any
}

func (f failedWrites) Unwrap() error { return f.error }

func describe(err error) object {
	var known *kvdb.Error
	if !errors.As(err, &known) {
		panic(err)
	}
	kind := "other"
	if errors.Is(err, kvdb.ErrConditionFailed) {
		kind = "condition_failed"
	} else if errors.Is(err, kvdb.ErrMaybeWritten) {
		kind = "maybe_written"
	}
	var condition []any
	if known.Key != "" {
		condition = []any{known.Key, known.Reason, orNull(known.Current)}
	}
	results := []any{}
	if failed, ok := errors.AsType[failedWrites](err); ok {
		results = failed.results
	}
	return object{
		"kind": kind, "code": orNull(known.Code), "outcome": known.Outcome, "condition": condition,
		"retry": known.Retry, "request": orNull(known.Request), "message": known.Error(),
		"final": known.Final, "reason": orNull(string(known.Reason)), "results": results,
	}
}

func main() {
	slog.SetDefault(slog.New(slog.NewTextHandler(os.Stderr, nil)))
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	input.DisallowUnknownFields()
	for {
		var next request
		if err := input.Decode(&next); err == io.EOF {
			return
		} else if err != nil {
			panic(err)
		}
		result, err := next.execute()
		response := object{"ok": result}
		if err != nil {
			response = object{"error": describe(err)}
		}
		if err := output.Encode(response); err != nil {
			panic(err)
		}
	}
}

func undone(result kvdb.Undone, err error) (any, error) {
	listed := []object{}
	for _, lost := range result.WouldRestore {
		listed = append(listed, object{"key": lost.Key, "written_ms": lost.Written.UnixMilli()})
	}
	return struct {
		kvdb.Undone
		Listed []object `json:"would_restore"`
	}{result, listed}, err
}
