// Package kvdbds implements go-datastore's interfaces on a kvdb database, plain or partitioned.
package kvdbds

import (
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"sync"

	ds "github.com/ipfs/go-datastore"
	"github.com/ipfs/go-datastore/query"

	kvdb "kvdb.invalid/kvdb.git/clients/go"
)

// Datastore stores each key as the kvdb key of the same name. It is safe for concurrent use.
//
// A key must be UTF-8 without NUL, of up to 1,024 bytes, and not the root. A value has up to 1 MiB.
type Datastore struct{ client *kvdb.Client }

var _ ds.Batching = (*Datastore)(nil)

// New returns a datastore on the client's database, which must exist. Closing the datastore closes the client.
func New(client *kvdb.Client) *Datastore { return &Datastore{client} }

// translate returns ds.ErrNotFound itself, because callers compare it with ==.
func translate(err error) error {
	if errors.Is(err, kvdb.ErrNotFound) {
		return ds.ErrNotFound
	}
	return err
}

// Get returns the key's winning value.
func (d *Datastore) Get(ctx context.Context, key ds.Key) ([]byte, error) {
	entry, err := d.client.Get(ctx, key.String())
	return entry.Value, translate(err)
}

// Has reports whether the key has a value, without transferring it.
func (d *Datastore) Has(ctx context.Context, key ds.Key) (bool, error) {
	_, err := d.client.Head(ctx, key.String())
	if errors.Is(err, kvdb.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// GetSize returns the length of the key's value, without transferring it.
func (d *Datastore) GetSize(ctx context.Context, key ds.Key) (int, error) {
	entry, err := d.client.Head(ctx, key.String())
	if err != nil {
		return -1, translate(err)
	}
	return entry.Size, nil
}

// Put writes a value.
func (d *Datastore) Put(ctx context.Context, key ds.Key, value []byte) error {
	_, err := d.client.Put(ctx, key.String(), value)
	return err
}

// Delete deletes a key, which may be absent.
func (d *Datastore) Delete(ctx context.Context, key ds.Key) error {
	_, err := d.client.Delete(ctx, key.String())
	return err
}

// Sync does nothing, because each write has the database's durability when it returns.
func (d *Datastore) Sync(context.Context, ds.Key) error { return nil }

// Close closes the client.
func (d *Datastore) Close() error {
	d.client.Close()
	return nil
}

// Query streams a prefix, as [kvdb.Client.List] does. Filters run in the client, and an order other than by key reads
// all matches into memory.
func (d *Datastore) Query(ctx context.Context, q query.Query) (query.Results, error) {
	var options []kvdb.Option
	local := query.Query{Filters: q.Filters, Offset: q.Offset, Limit: q.Limit}
	// Keys are unique, so an order by key makes later orders irrelevant.
	if len(q.Orders) > 0 {
		switch q.Orders[0].(type) {
		case query.OrderByKey, *query.OrderByKey:
		case query.OrderByKeyDescending, *query.OrderByKeyDescending:
			options = append(options, kvdb.Reverse())
		default:
			local.Orders = q.Orders
		}
	}
	if q.KeysOnly {
		options = append(options, kvdb.KeysOnly())
	}
	if end := q.Offset + q.Limit; q.Limit > 0 && end >= q.Limit && len(local.Filters)+len(local.Orders) == 0 {
		options = append(options, kvdb.Limit(end))
	}
	ctx, cancel := context.WithCancel(ctx)
	entries := d.client.List(ctx, ds.NewKey(q.Prefix).String(), options...)
	return query.ResultsReplaceQuery(query.NaiveQueryApply(local, results(q, entries, cancel)), q), nil
}

// results lists in a goroutine. Callers read from any goroutine, which iter.Pull2 forbids if one is locked to its thread.
func results(q query.Query, entries iter.Seq2[kvdb.Entry, error], cancel context.CancelFunc) query.Results {
	listed := make(chan query.Result)
	// Not the listing's context, whose end the caller must receive as an error.
	open, stop := context.WithCancel(context.Background())
	go func() {
		defer close(listed)
		for found, err := range entries {
			entry := query.Entry{Key: found.Key, Value: found.Value, Size: found.Size, Expiration: found.Expires}
			select {
			case listed <- query.Result{Entry: entry, Error: err}:
			case <-open.Done():
				return
			}
		}
	}()
	return query.ResultsFromIterator(q, query.Iterator{
		Next: func() (query.Result, bool) {
			if open.Err() != nil {
				return query.Result{}, false
			}
			result, ok := <-listed
			return result, ok
		},
		Close: func() error {
			stop()
			cancel()
			return nil
		},
	})
}

// Batch collects writes in memory. Its commit has no size limit and is not atomic. After a failed commit, the batch keeps
// the writes that failed.
func (d *Datastore) Batch(context.Context) (ds.Batch, error) {
	return &batch{client: d.client, ops: map[ds.Key]kvdb.Op{}}, nil
}

type batch struct {
	client *kvdb.Client
	mutex  sync.Mutex
	// ops has the last op on each key, because the server applies them in no order.
	ops map[ds.Key]kvdb.Op
}

func (b *batch) Put(_ context.Context, key ds.Key, value []byte) error {
	return b.add(key, kvdb.PutOp(key.String(), value))
}

func (b *batch) Delete(_ context.Context, key ds.Key) error {
	return b.add(key, kvdb.DeleteOp(key.String()))
}

func (b *batch) add(key ds.Key, op kvdb.Op) error {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	b.ops[key] = op
	return nil
}

func (b *batch) Commit(ctx context.Context) error {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	keys, ops := slices.Collect(maps.Keys(b.ops)), make([]kvdb.Op, len(b.ops))
	for index, key := range keys {
		ops[index] = b.ops[key]
	}
	written, err := b.client.WriteMany(ctx, ops)
	for index, result := range written {
		if result.Err == nil {
			delete(b.ops, keys[index])
		}
	}
	return err
}
