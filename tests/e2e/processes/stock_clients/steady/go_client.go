// A steady client on etcd's library for Go; test_failovers.py describes its arguments and its output.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

const ttl, pause = 30, 50 * time.Millisecond

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	key := os.Args[2]
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	must(err)
	ctx := clientv3.WithRequireLeader(context.Background())
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl), concurrency.WithContext(ctx))
	must(err)
	must(concurrency.NewMutex(session, key+"/lock").Lock(ctx))
	go func() {
		<-session.Done()
		log.Fatal("the session has ended")
	}()
	go func() {
		for response := range client.Watch(ctx, key) {
			must(response.Err())
			for _, event := range response.Events {
				fmt.Println("event", string(event.Kv.Value))
			}
		}
		log.Fatal("the watch has ended")
	}()
	for number := 0; ; time.Sleep(pause) {
		if _, err = client.Put(ctx, key, fmt.Sprint(number)); err == nil {
			_, err = client.Get(ctx, key)
		}
		if err == nil {
			_, err = client.KeepAliveOnce(ctx, session.Lease())
		}
		if err != nil {
			fmt.Println("call-error", err)
		} else {
			number++
		}
	}
}
