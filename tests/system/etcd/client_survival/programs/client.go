// Workers with etcd's Go client. With --stream, it instead reports how a keep-alive stream ends.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/etcdserverpb"
	"go.etcd.io/etcd/pkg/transport"
)

const ttl = 10

var background = context.Background()

func main() {
	switch os.Args[1] {
	case "--watch":
		log.Fatal(watch(connect(), must(strconv.ParseInt(os.Args[2], 10, 64))))
	case "--stream":
		log.Fatal(awaitEndOfStream(connect()))
	}
	for _, worker := range os.Args[1:] {
		work(connect(), worker)
		time.Sleep(300 * time.Millisecond)
	}
	select {}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect() *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints:   strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ","),
		TLS:         must(transport.TLSInfo{TrustedCAFile: os.Getenv("ETCDCTL_CACERT")}.ClientConfig()),
		Username:    os.Getenv("ETCDCTL_USER"),
		Password:    os.Getenv("ETCDCTL_PASSWORD"),
		DialTimeout: 30 * time.Second,
	}))
}

func work(client *clientv3.Client, worker string) {
	go write(client, worker)
	go superviseWatch(worker)
	go hold(client, func(session *concurrency.Session) error {
		_, err := client.Put(background, "/app/leases/"+worker, "value", clientv3.WithLease(session.Lease()))
		return err
	})
	go hold(client, func(session *concurrency.Session) error {
		return concurrency.NewMutex(session, "/locks/"+worker).Lock(background)
	})
}

func write(client *clientv3.Client, worker string) {
	for number := 1; ; number++ {
		ctx, cancel := context.WithTimeout(background, 5*time.Second)
		if _, err := client.Put(ctx, fmt.Sprintf("/app/writes/%s/%d", worker, number), "value"); err != nil {
			fmt.Printf("%s write %d %q\n", worker, number, err)
		} else {
			fmt.Println(worker, "write", number)
		}
		cancel()
		time.Sleep(2 * time.Second)
	}
}

// The watch has its own process, because version 3.4 of the library can panic while it resumes one.
func superviseWatch(worker string) {
	for revision, version := 0, 0; ; time.Sleep(time.Second) {
		child := exec.Command(os.Args[0], "--watch", strconv.Itoa(revision+1))
		child.Stderr = os.Stderr
		lines := bufio.NewScanner(must(child.StdoutPipe()))
		must(child, child.Start())
		for lines.Scan() {
			must(fmt.Sscan(lines.Text(), &revision, &version))
			fmt.Println(worker, "event", version)
		}
		log.Println("a watch ended:", child.Wait())
	}
}

func watch(client *clientv3.Client, revision int64) (err error) {
	ctx := clientv3.WithRequireLeader(background)
	for response := range client.Watch(ctx, "/app/config/feed", clientv3.WithRev(revision)) {
		err = response.Err()
		for _, event := range response.Events {
			fmt.Println(event.Kv.ModRevision, event.Kv.Version)
		}
	}
	return err
}

func hold(client *clientv3.Client, acquire func(*concurrency.Session) error) {
	for ; ; time.Sleep(time.Second) {
		session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
		if err == nil {
			if err = acquire(session); err == nil {
				<-session.Done()
			}
			session.Close()
		}
		log.Println("a session ended:", err)
	}
}

// The stream is the one that the client's KeepAlive opens, between two renewals.
func awaitEndOfStream(client *clientv3.Client) error {
	lease := must(client.Grant(background, ttl))
	leases := etcdserverpb.NewLeaseClient(client.ActiveConnection())
	stream := must(leases.LeaseKeepAlive(clientv3.WithRequireLeader(background)))
	if err := stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: int64(lease.ID)}); err != nil {
		return err
	}
	must(stream.Recv())
	fmt.Println("renewed")
	_, err := stream.Recv()
	return err
}
