// The Go code of docs/clients.md. Run it only against an empty test cluster: it compacts the history.
//
// usage: go run guide.go HOST:PORT,...
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3" // From 3.5: clientv3 "go.etcd.io/etcd/client/v3"
)

func connect(endpoints []string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: endpoints, DialKeepAliveTime: 10 * time.Second})
}

func keys(ctx context.Context, client *clientv3.Client) error {
	if _, err := client.Put(ctx, "app/greeting", "hello"); err != nil {
		return err
	}
	listed, err := client.Get(ctx, "app/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	for _, kv := range listed.Kvs {
		fmt.Printf("%s = %s\n", kv.Key, kv.Value)
	}
	_, err = client.Delete(ctx, "app/greeting")
	return err
}

func update(ctx context.Context, client *clientv3.Client, key string, change func(string) string) error {
	for {
		found, err := client.Get(ctx, key)
		if err != nil {
			return err
		}
		value, revision := "", int64(0)
		if len(found.Kvs) > 0 {
			value, revision = string(found.Kvs[0].Value), found.Kvs[0].ModRevision
		}
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		response, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, change(value))).Commit()
		if err != nil || response.Succeeded {
			return err
		}
	}
}

type mirror struct {
	values   map[string]string
	revision int64 // 0 until the keys are listed
}

func (m *mirror) follow(ctx context.Context, client *clientv3.Client, prefix string, done func() bool) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	if m.revision == 0 {
		listed, err := client.Get(ctx, prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		m.values, m.revision = map[string]string{}, listed.Header.Revision
		for _, kv := range listed.Kvs {
			m.values[string(kv.Key)] = string(kv.Value)
		}
	}
	responses := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(m.revision+1))
	for !done() {
		response, open := <-responses
		if !open {
			return errors.New("the watch was closed")
		}
		if response.CompactRevision != 0 {
			m.revision = 0
		}
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypeDelete {
				delete(m.values, string(event.Kv.Key))
			} else {
				m.values[string(event.Kv.Key)] = string(event.Kv.Value)
			}
			m.revision = event.Kv.ModRevision
		}
	}
	return nil
}

func register(ctx context.Context, client *clientv3.Client, key, value string, done func() bool) error {
	lease, err := client.Grant(ctx, 30)
	if err != nil {
		return err
	}
	if _, err := client.Put(ctx, key, value, clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	for range renewals {
		if done() {
			_, err := client.Revoke(ctx, lease.ID)
			return err
		}
	}
	return errors.New("the lease was lost")
}

func putOnce(ctx context.Context, client *clientv3.Client, marker, key, value string) error {
	isNew := clientv3.Compare(clientv3.CreateRevision(marker), "=", 0)
	for attempt := 1; ; attempt++ {
		_, err := client.Txn(ctx).If(isNew).Then(clientv3.OpPut(marker, ""), clientv3.OpPut(key, value)).Commit()
		if err == nil || ctx.Err() != nil || attempt == 5 {
			return err
		}
		time.Sleep(time.Duration(attempt) * time.Second)
	}
}

// main prints the lines of output.txt.
func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: go run guide.go HOST:PORT,...")
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	client := must(connect(strings.Split(os.Args[1], ",")))
	defer client.Close()
	show := func(label, key string) {
		value := "absent"
		for _, kv := range must(client.Get(ctx, key)).Kvs {
			value = string(kv.Value)
		}
		fmt.Printf("%s: %s\n", label, value)
	}

	check(keys(ctx, client))
	show("deleted", "app/greeting")

	check(update(ctx, client, "app/list", func(value string) string {
		if value == "" {
			must(client.Put(ctx, "app/list", "theirs")) // A competing write.
		}
		return value + ",ours"
	}))
	show("updated after a conflict", "app/list")

	var m mirror
	followTo := func(value string) error {
		return m.follow(ctx, client, "app/", func() bool { return m.values["app/step"] == value })
	}
	must(client.Put(ctx, "app/step", "1"))
	check(followTo("1"))
	fmt.Println("keys listed:", len(m.values))
	must(client.Delete(ctx, "app/list"))
	must(client.Put(ctx, "app/step", "2"))
	check(followTo("2"))
	fmt.Println("keys after resuming:", len(m.values))
	must(client.Put(ctx, "app/missed", ""))
	must(client.Compact(ctx, must(client.Put(ctx, "app/step", "3")).Header.Revision))
	if followTo("3") != nil {
		fmt.Println("revision after a compaction:", m.revision)
	}
	check(followTo("3"))
	fmt.Println("keys listed again:", len(m.values))

	check(register(ctx, client, "app/worker", "ready", func() bool { show("registered", "app/worker"); return true }))
	show("revoked", "app/worker")

	check(putOnce(ctx, client, "app/request-1", "app/order", "placed"))
	show("first attempt", "app/order")
	must(client.Put(ctx, "app/order", "shipped"))
	check(putOnce(ctx, client, "app/request-1", "app/order", "placed"))
	show("late retry", "app/order")
	must(client.Delete(ctx, "app/", clientv3.WithPrefix()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
