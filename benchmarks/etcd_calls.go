// Loads for one member of an etcd cluster, by etcd's own client.  It prints "ready", waits for a line, runs the load,
// and prints how many operations were done, and how many leases were lost.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

var background = context.Background()
var done, lost int64

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(endpoint string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 30 * time.Second})
	check(err)
	return client
}

func parallel(count int, work func(int)) {
	var workers sync.WaitGroup
	for number := 0; number < count; number++ {
		workers.Add(1)
		go func(number int) { defer workers.Done(); work(number) }(number)
	}
	workers.Wait()
}

// begin returns when the measurement ends.
func begin(length time.Duration) time.Time {
	fmt.Println("ready")
	bufio.NewReader(os.Stdin).ReadString('\n')
	return time.Now().Add(length)
}

func calls(client *clientv3.Client, isPut, hasDeadline bool, length time.Duration) {
	value := strings.Repeat("x", 256)
	parallel(64, func(number int) { _, err := client.Put(background, fmt.Sprint("key/", number), value); check(err) })
	end := begin(length)
	parallel(64, func(number int) {
		for key := fmt.Sprint("key/", number); time.Now().Before(end); atomic.AddInt64(&done, 1) {
			limited, cancel := background, func() {}
			if hasDeadline {
				limited, cancel = context.WithTimeout(background, 30*time.Second)
			}
			var err error
			if isPut {
				_, err = client.Put(limited, key, value)
			} else {
				_, err = client.Get(limited, key)
			}
			cancel()
			check(err)
		}
	})
}

// grant calls `granted` with each of so many new leases.
func grant(client *clientv3.Client, count int, ttl int64, granted func(int, clientv3.LeaseID)) {
	parallel(50, func(first int) {
		for number := first; number < count; number += 50 {
			lease, err := client.Grant(background, ttl)
			check(err)
			granted(number, lease.ID)
		}
	})
}

// renewals sends those of 1,000 leases on one stream, and waits for their answers, again and again.
func renewals(client *clientv3.Client, length time.Duration) {
	ids := make([]clientv3.LeaseID, 1000)
	grant(client, len(ids), 600, func(number int, id clientv3.LeaseID) { ids[number] = id })
	stream, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(background)
	check(err)
	for end := begin(length); time.Now().Before(end); done += int64(len(ids)) {
		for _, id := range ids {
			check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}))
		}
		for range ids {
			_, err := stream.Recv()
			check(err)
		}
	}
}

// events has 1,000 watchers of one key, each with its own stream, on ten connections.
func events(client *clientv3.Client, endpoint string, length time.Duration) {
	var arrived sync.WaitGroup
	for connection := 0; connection < 10; connection++ {
		own := connect(endpoint)
		for number := 0; number < 100; number++ {
			responses := clientv3.NewWatcher(own).Watch(background, "watched", clientv3.WithCreatedNotify())
			<-responses
			go func() {
				for response := range responses {
					arrived.Add(-len(response.Events))
				}
			}()
		}
	}
	for end := begin(length); time.Now().Before(end); done += 1000 {
		arrived.Add(1000)
		_, err := client.Put(background, "watched", strings.Repeat("x", 256))
		check(err)
		arrived.Wait()
	}
}

// leases keeps 10,000 leases of 10 s alive, each with a key, beside a writer.
func leases(client *clientv3.Client, length time.Duration) {
	const count = 10000
	grant(client, count, 10, func(number int, id clientv3.LeaseID) {
		renewed, err := client.KeepAlive(background, id)
		check(err)
		go func() {
			for range renewed {
			}
		}()
		_, err = client.Put(background, fmt.Sprint("leased/", number), "", clientv3.WithLease(id))
		check(err)
	})
	for end := begin(length); time.Now().Before(end); done++ {
		_, err := client.Put(background, "written", "x")
		check(err)
	}
	left, err := client.Get(background, "leased/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	check(err)
	lost = count - left.Count
}

func main() {
	endpoint, load := flag.String("endpoint", "", "of the member"), flag.String("load", "", "its name")
	length := flag.Duration("for", time.Second, "how long it runs")
	flag.Parse()
	switch client := connect(*endpoint); *load {
	case "put", "range", "put_deadline", "range_deadline":
		calls(client, strings.HasPrefix(*load, "put"), strings.HasSuffix(*load, "deadline"), *length)
	case "renewal":
		renewals(client, *length)
	case "event":
		events(client, *endpoint, *length)
	case "leases":
		leases(client, *length)
	default:
		log.Fatal("unknown load")
	}
	fmt.Println(done, lost)
}
