// A small server. Each path shows one source of differences between replicas. With arguments, it is a command.
package main

import (
	"bufio"
	secure "crypto/rand"
	"fmt"
	"hash/maphash"
	"io"
	"math"
	"math/rand"
	modern "math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

// Some libraries do this.
//
//go:linkname fastrand64 runtime.fastrand64
func fastrand64() uint64

//go:linkname runtimeRand runtime.rand
func runtimeRand() uint64

// These draws are stored next to each other, as the seed of the map and its group are.
//
//go:noinline
func besideMap(key int) string {
	table := map[int]int{}
	table[key] = 1
	first := runtimeRand()
	second := runtimeRand()
	third := runtimeRand()
	return fmt.Sprintf("%x %x %x", first, second, third+uint64(table[0]))
}

var (
	counted *os.File
	notes   = os.Getenv("NOTES")
	pending = make(chan string, 999)
	old     = fill(map[string]int{})
	own     = rand.New(rand.NewSource(time.Now().UnixNano()))
)

//go:noinline
func fill(table map[string]int) map[string]int {
	for at := 0; at < 40; at++ {
		table[fmt.Sprint("k", at)] = at
	}
	return table
}

func add(name, text string) {
	file, _ := os.OpenFile(filepath.Join(notes, name), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	file.WriteString(text + "\n")
	file.Close()
}

// Like an embedded database, this keeps its file open, and remembers how much it has written.
func count() {
	if counted == nil {
		counted, _ = os.OpenFile(filepath.Join(notes, "count"), os.O_RDWR|os.O_CREATE, 0o644)
		counted.Seek(0, io.SeekEnd)
	}
	counted.WriteString("+")
}

type sizes struct {
	io.Writer
	name int
}

func (to sizes) Write(data []byte) (int, error) {
	fmt.Fprint(to.Writer, to.name, ":", len(data), " ")
	return len(data), nil
}

var mapping []byte

func answer(w io.Writer, path, argument string) {
	switch path {
	case "/clock":
		start := time.Now()
		time.Sleep(30 * time.Millisecond)
		fmt.Fprintln(w, start.UnixMicro(), time.Since(start), start)
	case "/instants":
		fmt.Fprintln(w, time.Now().UnixNano(), time.Now().UnixNano(), time.Now().UnixNano())
	case "/spin":
		for start := time.Now(); time.Since(start) < time.Millisecond; {
		}
		for start := time.Now().Unix(); time.Now().Unix() == start; {
		}
		fmt.Fprintln(w, time.Now().UnixMicro())
	case "/hashes": // Keys with equal halves collide if the words of the hash's key are equal.
		seed, hashes := maphash.MakeSeed(), map[uint64]bool{}
		for at := 0; at < 1000; at++ {
			hashes[maphash.String(seed, fmt.Sprintf("%16d%16d", at, at))] = true
		}
		fmt.Fprint(w, len(hashes))
	case "/arithmetic":
		for at := 1; at <= 1000; at++ {
			fmt.Fprintln(w, math.Exp(float64(at)/7))
		}
	case "/prune": // Many listings are abandoned while one is being read.
		top, _ := os.MkdirTemp("", "")
		for at := 0; at < 1500; at++ {
			os.Mkdir(fmt.Sprint(top, "/", at), 0o755)
		}
		directory, _ := os.Open(top)
		for names, _ := directory.Readdirnames(1); len(names) > 0; names, _ = directory.Readdirnames(1) {
			abandoned, _ := os.Open("/usr/lib/x86_64-linux-gnu")
			abandoned.Readdirnames(1)
			abandoned.Close()
			os.Remove(top + "/" + names[0])
		}
		fmt.Fprint(w, directory.Close(), os.Remove(top))
	case "/arguments":
		child := exec.Command("/bin/sh", append([]string{"-c", "echo $#"}, make([]string, 50001)...)...)
		child.Env = []string{}
		output, _ := child.Output()
		w.Write(output)
	case "/tokens":
		bytes := make([]byte, 16)
		secure.Read(bytes)
		seeded := maphash.String(maphash.MakeSeed(), "")
		fmt.Fprintf(w, "%x %x %x %x %x %x ", bytes, rand.Int63(), rand.Int63(), modern.Uint64(), fastrand64(), seeded)
		fmt.Fprint(w, besideMap(len(argument)))
	case "/own-generator":
		fmt.Fprint(w, own.Int63())
	case "/maps":
		onStack, shared := map[int]int{}, sync.Map{}
		for at := 0; at < 40; at++ {
			onStack[at] = at
			shared.Store(fmt.Sprint(at), at)
		}
		for key := range onStack {
			fmt.Fprint(w, key, " ")
		}
		shared.Range(func(key, _ any) bool { fmt.Fprint(w, key, " "); return true })
		for _, table := range []map[string]int{old, fill(map[string]int{})} {
			for key := range table {
				fmt.Fprint(w, key, " ")
			}
		}
	case "/goroutines":
		order, group := make(chan int, 8), sync.WaitGroup{}
		for at := 0; at < 8; at++ {
			group.Add(1)
			go func() { defer group.Done(); os.ReadDir(notes); fill(map[string]int{}); order <- at }()
		}
		for group.Wait(); len(order) > 0; {
			fmt.Fprint(w, <-order)
		}
		runtime.GC()
	case "/select":
		ready := make(chan int)
		close(ready)
		for range 64 {
			select {
			case <-ready:
				fmt.Fprint(w, "a")
			case <-ready:
				fmt.Fprint(w, "b")
			}
		}
	case "/garbage": // The collector decides when these goroutines yield, and which addresses they get.
		keys, group := map[*[99]int]int{}, sync.WaitGroup{}
		for at := range 4 {
			group.Add(1)
			go func() {
				defer group.Done()
				for round := range 20000 {
					if key := new([99]int); round%5000 == 0 {
						keys[key] = at
						fmt.Fprint(w, at)
					}
				}
			}()
		}
		group.Wait()
		for _, at := range keys {
			fmt.Fprint(w, at)
		}
	case "/pipes": // Shows the order and the pieces in which the output of several children arrives.
		var group sync.WaitGroup
		for at := range 4 {
			group.Add(1)
			go func() {
				defer group.Done()
				child := exec.Command("/bin/sh", "-c", "echo a; echo b >&2; echo c; head -c 200000 /dev/zero | cat")
				child.Stdout, child.Stderr = sizes{w, at}, sizes{w, -at - 1}
				child.Run()
			}()
		}
		group.Wait()
	case "/files":
		file, _ := os.CreateTemp(notes, "file")
		file.WriteString("text")
		status, _ := file.Stat()
		file.Close()
		directory, _ := os.Open(notes)
		names, _ := directory.Readdirnames(0)
		directory.Close()
		host, _ := os.Hostname()
		fmt.Fprintln(w, status.ModTime().Unix(), host, runtime.NumCPU(), os.Getpid(), names)
	case "/child": // The output exceeds a pipe, so the child blocks while this thread waits for it.
		start, child := time.Now(), exec.Command("/bin/sh", "-c", "date +%s | tee "+notes+"/child; head -c 300000 /dev/urandom")
		child.Env, child.SysProcAttr = []string{}, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		output, err := child.Output()
		fmt.Fprintf(w, "%s%x %v %v", output[:11], output[len(output)-8:], err, time.Since(start))
	case "/calls":
		var group sync.WaitGroup
		for at := range 6 {
			group.Add(1)
			go func() {
				defer group.Done()
				link, _ := net.Dial("tcp", argument)
				os.ReadDir("/etc")
				fmt.Fprintf(link, "GET /%d HTTP/1.1\r\nHost: a.test\r\n\r\n", at)
				io.Copy(w, link)
			}()
		}
		group.Wait()
	case "/resolve":
		_, err := net.LookupHost(argument)
		fmt.Fprint(w, err)
	case "/saved":
		text, _ := os.ReadFile(filepath.Join(notes, "saved"))
		w.Write(text)
	case "/count":
		count()
	case "/mapped":
		if mapping == nil {
			file, _ := os.OpenFile(notes+"/mapped", os.O_RDWR|os.O_CREATE, 0o644)
			file.Truncate(1)
			mapping, _ = syscall.Mmap(int(file.Fd()), 0, 1, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_SHARED)
			file.Close()
		}
		mapping[0]++
		var context uintptr
		_, _, refusal := syscall.Syscall(syscall.SYS_IO_SETUP, 1, uintptr(unsafe.Pointer(&context)), 0)
		fmt.Fprint(w, mapping[0], " ", refusal)
	case "/save":
		pending <- argument
	}
}

func serve(link net.Conn) {
	defer link.Close()
	reader := bufio.NewReader(link)
	first, _ := reader.ReadString('\n')
	for line := first; len(line) > 2; {
		line, _ = reader.ReadString('\n')
	}
	if words := strings.Fields(first); len(words) == 3 {
		var body strings.Builder
		path, argument, _ := strings.Cut(words[1], "?")
		answer(&body, path, argument)
		if path == "/client" {
			fmt.Fprint(&body, link.RemoteAddr())
		}
		fmt.Fprintf(link, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", body.Len(), body.String())
	}
}

// Takes each file of a queue, as a worker does.
func work() {
	for range time.Tick(300 * time.Millisecond) {
		jobs, _ := filepath.Glob(filepath.Join(notes, "job-*"))
		for _, job := range jobs {
			var result strings.Builder
			for _, path := range []string{"/tokens", "/maps", "/goroutines", "/child"} {
				answer(&result, path, "")
			}
			add("done", fmt.Sprintf("%s %d %q", filepath.Base(job), time.Now().UnixMicro(), result.String()))
			os.Remove(job)
		}
	}
}

func main() {
	if len(os.Args) > 1 && os.Args[1] == "work" {
		work()
	} else if len(os.Args) > 1 {
		answer(os.Stdout, os.Args[1], "")
		return
	}
	go func() {
		for range time.Tick(2 * time.Second) {
			for len(pending) > 0 {
				add("saved", <-pending)
			}
		}
	}()
	count()
	kind, address, _ := strings.Cut(os.Getenv("ADDRESS"), ":")
	listener, err := net.Listen(kind, address)
	if err != nil {
		panic(err)
	}
	for {
		link, _ := listener.Accept()
		go serve(link)
	}
}
