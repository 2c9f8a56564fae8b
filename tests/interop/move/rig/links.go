package rig

import (
	"net"
	"sync"
	"time"
)

// A Condition says how the links treat their traffic. The zero value is a healthy link.
type Condition struct {
	Cut            bool          // Connections are closed, and so are new ones.
	Silent         bool          // Connections stay open, but their bytes are held back.
	Delay          time.Duration // Added in each direction.
	BytesPerSecond int           // For each connection and direction; 0 for no limit.
}

// Links are TCP proxies, one for each member of etcd, that share a condition.
type Links struct {
	Addresses []string

	mutex     sync.Mutex
	condition Condition
	open      map[net.Conn]bool
}

// NewLinks starts a proxy for each target.
func NewLinks(site *Site, targets []string) (*Links, error) {
	links := &Links{open: map[net.Conn]bool{}}
	site.OnClose(func() { links.Set(Condition{Cut: true}) })
	for _, target := range targets {
		listener, err := net.Listen("tcp", site.Address())
		if err != nil {
			return nil, err
		}
		site.OnClose(func() { listener.Close() })
		links.Addresses = append(links.Addresses, listener.Addr().String())
		go func() {
			for {
				near, err := listener.Accept()
				if err != nil {
					return
				}
				go links.serve(near, target)
			}
		}()
	}
	return links, nil
}

// Set changes the condition of all links.
func (l *Links) Set(condition Condition) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.condition = condition
	if condition.Cut {
		for connection := range l.open {
			connection.Close()
		}
	}
}

// Heal makes all links healthy.
func (l *Links) Heal() { l.Set(Condition{}) }

func (l *Links) now() Condition {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.condition
}

// admit registers a connection, unless the links are cut.
func (l *Links) admit(connection net.Conn) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.open[connection] = true
	return !l.condition.Cut
}

func (l *Links) release(connection net.Conn) {
	connection.Close()
	l.mutex.Lock()
	defer l.mutex.Unlock()
	delete(l.open, connection)
}

func (l *Links) serve(near net.Conn, target string) {
	defer l.release(near)
	if !l.admit(near) {
		return
	}
	far, err := net.DialTimeout("tcp", target, time.Second)
	if err != nil {
		return
	}
	defer l.release(far)
	if !l.admit(far) {
		return
	}
	var both sync.WaitGroup
	both.Go(func() { l.carry(near, far) })
	both.Go(func() { l.carry(far, near) })
	both.Wait()
}

type parcel struct {
	bytes []byte
	due   time.Time
}

// carry copies one direction. It reads ahead, so that a delay does not limit the throughput. Bytes that are under way when their
// sender dies are still delivered, as on a real network.
func (l *Links) carry(from, to net.Conn) {
	parcels := make(chan parcel, 1024)
	go func() {
		defer close(parcels)
		buffer := make([]byte, 64<<10)
		for {
			count, err := from.Read(buffer)
			if err != nil {
				return
			}
			parcels <- parcel{append([]byte(nil), buffer[:count]...), time.Now().Add(l.now().Delay)}
		}
	}()
	for next := range parcels {
		time.Sleep(time.Until(next.due))
		for l.now().Silent {
			time.Sleep(5 * time.Millisecond)
		}
		if rate := l.now().BytesPerSecond; rate > 0 {
			time.Sleep(time.Duration(len(next.bytes)) * time.Second / time.Duration(rate))
		}
		if _, err := to.Write(next.bytes); err != nil {
			break
		}
	}
	to.Close()
	for range parcels {
	}
}
