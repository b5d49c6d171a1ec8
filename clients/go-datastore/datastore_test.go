package kvdbds_test

import (
	"crypto/rand"
	"flag"
	"runtime"
	"strings"
	"testing"

	ds "github.com/ipfs/go-datastore"
	"github.com/ipfs/go-datastore/query"
	dstest "github.com/ipfs/go-datastore/test"

	kvdb "kvdb.invalid/kvdb.git/clients/go"
	kvdbds "kvdb.invalid/kvdb.git/clients/go-datastore"
)

var servers = flag.String("servers", "", "the members of a disposable fleet; tests/e2e/test_conformance_datastore.py starts one")

func init() {
	flag.IntVar(&dstest.ElemCount, "keys", dstest.ElemCount, "the size of the suite's data sets")
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// connect returns a client of a database that does not exist yet.
func connect(t *testing.T) *kvdb.Client {
	t.Parallel()
	if *servers == "" {
		t.Fatal("-servers must name the members of a disposable fleet")
	}
	client, err := kvdb.New(kvdb.Config{Servers: strings.Split(*servers, ","), Database: rand.Text()})
	check(t, err)
	t.Cleanup(client.Close)
	return client
}

func TestSuitePassesOnAPlainDatabase(t *testing.T) {
	client := connect(t)
	check(t, client.CreateDatabase(t.Context()))
	dstest.SubtestAll(t, kvdbds.New(client))
}

func TestSuitePassesOnAPartitionedDatabase(t *testing.T) {
	client := connect(t)
	check(t, client.CreatePartitioned(t.Context(), 4, 2))
	dstest.SubtestAll(t, kvdbds.New(client))
}

func TestMissingDatabaseIsNotReportedAsEmpty(t *testing.T) {
	store := kvdbds.New(connect(t))
	if _, err := store.Has(t.Context(), ds.NewKey("a")); err == nil {
		t.Error("Has succeeded")
	}
	for _, q := range []query.Query{{}, {Offset: 1, Limit: 1}, {Orders: []query.Order{query.OrderByValue{}}}} {
		results, err := store.Query(t.Context(), q)
		check(t, err)
		if _, err := results.Rest(); err == nil {
			t.Errorf("%v succeeded", q)
		}
	}
}

func TestQueryWorksOnALockedThread(t *testing.T) {
	client, ctx, keys := connect(t), t.Context(), ""
	check(t, client.CreateDatabase(ctx))
	store := kvdbds.New(client)
	check(t, store.Put(ctx, ds.NewKey("a"), nil))
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for entry, err := range ds.QueryIter(ctx, store, query.Query{}) {
		check(t, err)
		keys += entry.Key
	}
	if keys != "/a" {
		t.Errorf("listed %q", keys)
	}
}

func TestCommitRepeatsOnlyTheWritesThatFailed(t *testing.T) {
	client, ctx, small, large := connect(t), t.Context(), ds.NewKey("small"), ds.NewKey("large")
	check(t, client.CreateDatabase(ctx))
	store := kvdbds.New(client)
	batch, err := store.Batch(ctx)
	check(t, err)
	check(t, batch.Put(ctx, small, nil))
	check(t, batch.Put(ctx, large, make([]byte, 1<<20+1)))
	for _, want := range []bool{true, false} {
		if batch.Commit(ctx) == nil {
			t.Error("the commit succeeded")
		}
		if found, err := client.Delete(ctx, small.String()); found != want || err != nil {
			t.Errorf("written: %v, want %v; %v", found, want, err)
		}
	}
}
