// Uses go-redis with its default settings against REDIS_URL.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func expect[T comparable](got, wanted T) {
	if got != wanted {
		log.Panicf("got %v, wanted %v", got, wanted)
	}
}

func main() {
	ctx := context.Background()
	client := redis.NewClient(must(redis.ParseURL(os.Getenv("REDIS_URL"))))

	subscriber := client.Subscribe(ctx, "__keyspace@0__:lock")
	must(subscriber.Receive(ctx))
	expect(must(client.SetNX(ctx, "lock", "a", time.Hour).Result()), true)
	expect(must(client.SetNX(ctx, "lock", "b", time.Hour).Result()), false)
	expect(must(subscriber.ReceiveMessage(ctx)).Payload, "set")
	expect(client.Get(ctx, "none").Err(), error(redis.Nil))

	transaction := client.TxPipeline()
	count := transaction.IncrBy(ctx, "n", 5)
	expires := transaction.Expire(ctx, "n", time.Hour)
	must(transaction.Exec(ctx))
	expect(count.Val(), 5)
	expect(expires.Val(), true)

	pipeline := client.Pipeline()
	for n := range 1000 {
		pipeline.Set(ctx, fmt.Sprint("key:", n), n, 0)
	}
	must(pipeline.Exec(ctx))
	found := 0
	for keys := client.Scan(ctx, 0, "key:*", 10).Iterator(); keys.Next(ctx); {
		found++
	}
	expect(found, 1000)

	expect(must(client.Command(ctx).Result())["get"].ReadOnly, true)
	expect(strings.Contains(client.LPush(ctx, "list", 1).Err().Error(), "unsupported"), true)
	fmt.Println("done")
}
