// Checks what docs/quotas.md states about etcd's Go client: the errors that it returns under a rate and under a quota,
// that it does not retry them, and what continues to work. Every rate is 0, so that no outcome depends on timing.
//
// usage: SINEW=BINARY clientv3_limits ENDPOINTS (comma separated)
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const prefix = "/registry/events/"
const timeout = 60 * time.Second
const sessionTTLSeconds = 4

var (
	// Only one member is used, because members begin to enforce a limit at different times.
	endpoint string
	client   *clientv3.Client
	ctx      context.Context
)

func must(what string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", what, err)
	}
}

func equal[T comparable](what string, found, expected T) {
	if found != expected {
		log.Fatalf("%s: found %v, expected %v", what, found, expected)
	}
}

func waitFor(what string, condition func() bool) {
	for ; !condition(); time.Sleep(50 * time.Millisecond) {
		must("waiting for "+what, ctx.Err())
	}
}

func limit(arguments string) []byte {
	command := exec.Command(os.Getenv("SINEW"), strings.Fields("limit "+arguments+" --endpoints "+endpoint)...)
	command.Stderr = os.Stderr
	output, err := command.Output()
	must("sinew limit "+arguments, err)
	return output
}

func refusedCount() int {
	var listed struct{ Limits []struct{ Refused int } }
	must("parsing the limits", json.Unmarshal(limit("list -w json"), &listed))
	equal("limits", len(listed.Limits), 1)
	return listed.Limits[0].Refused
}

// Sets the only limit, and waits until it refuses a new key.
func enforce(flags string) {
	limit("set test " + flags)
	probes := 0
	waitFor("a refusal under "+flags, func() bool {
		probes++
		return put(fmt.Sprint("probe", probes), "") != nil && ctx.Err() == nil
	})
}

func remove() {
	limit("remove test")
	waitFor("the removal of the limit", func() bool { return put("after", "") == nil })
}

// Checks that the call fails with the expected error, and that it is sent only once.
func checkRefused(what string, expected error, call func() error) {
	before := refusedCount()
	err := call()
	if !errors.Is(err, expected) {
		log.Fatalf("%s: found %v, expected %v", what, err, expected)
	}
	equal(what+": code", err.(rpctypes.EtcdError).Code(), codes.ResourceExhausted)
	// The client replaces the gRPC status with an error of its own, which gRPC does not recognize.
	equal(what+": status.Code", status.Code(err), codes.Unknown)
	equal(what+": refusals", refusedCount()-before, 1)
}

func put(key, value string) error {
	_, err := client.Put(ctx, prefix+key, value)
	return err
}

func count(key string) int64 {
	response, err := client.Get(ctx, key)
	must("get "+key, err)
	return response.Count
}

func checkRates() {
	enforce("--prefix " + prefix + " --writes-per-second 0 --reads-per-second 0")
	checkRefused("put", rpctypes.ErrTooManyRequests, func() error { return put("refused", "") })
	checkRefused("get", rpctypes.ErrTooManyRequests, func() error {
		_, err := client.Get(ctx, prefix+"refused")
		return err
	})
	_, err := client.Put(ctx, "/registry/pods/other", "")
	must("put with another prefix", err)
	remove()
	equal("keys of refused puts", count(prefix+"refused"), 0)
}

func checkQuota() {
	must("put", put("existing", "old"))
	enforce("--prefix " + prefix + " --keys 1")
	checkRefused("put of a new key", rpctypes.ErrNoSpace, func() error { return put("refused", "") })
	equal("keys of refused puts", count(prefix+"refused"), 0)
	must("update above the quota", put("existing", "new"))
	_, err := client.Delete(ctx, prefix+"existing")
	must("delete above the quota", err)
	equal("deleted keys", count(prefix+"existing"), 0)
	remove()
}

func checkSession() {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(sessionTTLSeconds))
	must("session", err)
	mutex := concurrency.NewMutex(session, "/lock")
	must("lock", mutex.Lock(ctx))
	lockKey := mutex.Key()
	events := client.Watch(ctx, lockKey, clientv3.WithCreatedNotify())
	equal("watch created", (<-events).Created, true)

	enforce("--client-address 127.0.0.1 --writes-per-second 0 --reads-per-second 0")
	expiry := time.After((sessionTTLSeconds + 1) * time.Second)
	// Unlock is an ordinary delete, unlike that of the lock service.
	checkRefused("unlock", rpctypes.ErrTooManyRequests, func() error { return mutex.Unlock(ctx) })
	// Only renewals keep the lease for this long.
	<-expiry
	lease, err := client.TimeToLive(ctx, session.Lease(), clientv3.WithAttachedKeys())
	must("time to live", err)
	equal("keys of the session", len(lease.Keys), 1)

	// A revocation is never limited, so this releases the lock.
	must("closing the session", session.Close())
	response := <-events
	must("watch", response.Err())
	equal("events", len(response.Events), 1)
	equal("event", response.Events[0].Type, clientv3.EventTypeDelete)
	remove()
}

func main() {
	var cancel context.CancelFunc
	ctx, cancel = context.WithTimeout(context.Background(), timeout)
	defer cancel()
	endpoint = strings.Split(os.Args[1], ",")[0]
	quiet := zap.NewProductionConfig()
	quiet.Level = zap.NewAtomicLevelAt(zap.ErrorLevel)
	var err error
	client, err = clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, LogConfig: &quiet})
	must("connect", err)

	checkRates()
	checkQuota()
	checkSession()
	fmt.Println("    no refused request was applied or retried, and the session and the watch continued")
}
