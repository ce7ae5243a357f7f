/* Turns make the threads run in the same order on all replicas.
 *
 * Only the thread with the turn runs. One that starts or wakes up is held. When all threads and the databases are
 * blocked or held, the next one by age gets the turn. A thread that has sent something continues only when the databases
 * are idle, so a reply has always arrived when the thread looks for it.
 *
 * The kernel continues a blocked call as soon as it is woken. So a thread that has read or written continues only when
 * all other readers and writers are blocked again. For the same reason, a signal ends the turn, and a parent learns of
 * an exit only between two turns. polls.c deals with the waits for several descriptors.
 *
 * No decision depends on real time, so a thread that computes keeps the turn until the adapter gives up on the run.
 *
 * A *point* is a call that may begin a change of a store. The adapter counts points, and can end a run before one.
 */

#define MARK_BYTES_MAX 256
#define SEND_BUFFER_BYTES (16 << 20) /* The kernel doubles it. */
#define POLLS_MAX 16  /* in one turn */
#define LOCKS_MAX 256 /* likewise */

static pid_t last_turn;
static bool has_sent, may_have_woken;
static ino_t last_pipe; /* that of the call which may have woken another */
static char **store_paths;
static int64_t point_count, point_limit = NEVER;
/* Until this time, the supervisor moves the clock to each timer by itself. It is reset by whatever the adapter must look
 * at first: a point, an exit, or any use of a socket. It may have more bytes for one that has been read. */
static int64_t walk_end_ns;
static int64_t busy_since_ns; /* the real time of the last progress; see `while_busy` */
static enum { NO_POINT, AT_POINT, AT_POLL } stopped_at;

static void resume(struct thread *one) {
    ptrace(one->is_in_call ? PTRACE_SYSCALL : PTRACE_CONT, one->id, 0, one->signal);
    one->signal = one->is_held = false;
    one->is_hot = true, one->is_settled = false;
}

static void give_turn(struct thread *one) {
    turn = last_turn = one->id, one->poll_count = one->lock_count = 0;
    has_sent = may_have_woken = one->is_cut || one->is_in_call, one->is_cut = false; /* A call before which it was held may send. */
    last_pipe = one->pipe;
    doubt_reachable_from(one->process), resume(one);
}

/* Returns the held thread that follows the last one with the turn. */
static struct thread *next_held(bool is_cut) {
    struct thread *last = find_thread(last_turn), *first = last && last->next ? last->next : threads, *one = first;
    while (one && !(one->is_held && one->is_cut == is_cut))
        if ((one = one->next ?: threads) == first) return NULL;
    return one;
}

/* A thread that polls in a loop, as Node.js does for its pool, would otherwise keep the turn. Its polls need not be
 * empty: a descriptor may stay ready until another thread has run. */
static bool has_yielded(struct thread *one, long result) {
    switch (one->entry.orig_rax) {
    case SYS_kill: case SYS_tkill: case SYS_tgkill: case SYS_rt_sigqueueinfo: case SYS_rt_tgsigqueueinfo:
    case SYS_pidfd_send_signal:
        return doubt_all(), true;
    case SYS_sched_yield: case SYS_nanosleep: case SYS_clock_nanosleep: case SYS_wait4: case SYS_waitid:
    case SYS_epoll_wait: case SYS_epoll_pwait: case SYS_epoll_pwait2:
    case SYS_poll: case SYS_ppoll: case SYS_select: case SYS_pselect6:
        return result == 0 || ++one->poll_count >= POLLS_MAX;
    case SYS_read: case SYS_readv: case SYS_recvfrom: case SYS_recvmsg: case SYS_accept: case SYS_accept4: case SYS_flock:
    case SYS_futex:
        return (result == -EAGAIN || result == -ETIMEDOUT) && ++one->poll_count >= POLLS_MAX;
    }
    return false;
}

/* Returns whether the end of the call must be seen, because it may block or end the turn. */
static bool may_yield(const struct thread *one) {
    const struct user_regs_struct *call = &one->entry;
    switch (call->orig_rax) {
    case SYS_sendto: return one->id != turn || !(call->r10 & MSG_DONTWAIT);
    case SYS_fcntl: return (int)call->rsi != F_SETLK;
    case SYS_rename: case SYS_renameat: case SYS_renameat2: case SYS_unlink: case SYS_unlinkat: case SYS_setsockopt:
    case SYS_listen: case SYS_mmap: case SYS_mprotect: case SYS_clock_gettime:
        return false;
    }
    return !S_ISREG(used_file.st_mode);
}

/* Returns whether the thread's call takes or gives something, such as bytes or a lock, and does not only wait. */
static bool is_exchanging(const struct thread *one) {
    switch (one->entry.orig_rax) {
    case SYS_futex: case SYS_nanosleep: case SYS_clock_nanosleep: case SYS_pause: case SYS_rt_sigsuspend:
    case SYS_rt_sigtimedwait: case SYS_wait4: case SYS_waitid: case SYS_poll: case SYS_ppoll:
        return false;
    }
    return !is_select(one->entry.orig_rax) && !is_epoll(one->entry.orig_rax);
}

/* Returns whether the last call may have woken a thread whose result depends on the moment at which it continues. */
static bool is_exposed(const struct thread *one) {
    return !one->is_held && one->id != turn && one->is_in_call && one->pipe == last_pipe && is_exchanging(one);
}

/* Returns a copy of the socket on which the thread's call expects the reply of a database, or -1. */
static int awaited_socket(const struct thread *one) {
    const struct user_regs_struct *call = &one->entry;
    struct pollfd polled = {call->rdi, POLLIN};
    bool is_poll = call->orig_rax == SYS_poll && call->rsi == 1;
    if (!has_sent || !one->is_sending || !(is_poll || call->orig_rax == SYS_recvfrom)) return -1;
    if (is_poll && !read_memory(one, call->rdi, &polled, sizeof polled)) return -1;
    return polled.events & POLLOUT ? -1 : borrow(one->process, polled.fd);
}

/* Waits for those whom the last call may have woken. A command during a run means that the adapter has given up on it.
 * Until an expected reply has arrived, most scans would be in vain. */
static void await_others(const struct thread *one) {
    enum { PAUSE_NS_MAX = 2000000 };
    int awaited = awaited_socket(one);
    struct pollfd sources[] = {{control, POLLIN}, {awaited, POLLIN}};
    for (long pause_ns = 10000; (has_sent || may_have_woken) && !are_idle(is_exposed, has_sent);) {
        ppoll(sources, COUNT(sources), &(struct timespec){0, sources[1].fd < 0 ? pause_ns : PAUSE_NS_MAX}, NULL);
        if (sources[0].revents) break;
        if (sources[1].revents) sources[1].fd = -1;
        pause_ns += pause_ns < PAUSE_NS_MAX ? pause_ns / 4 : 0;
    }
    if (awaited >= 0) close(awaited);
    has_sent = may_have_woken = false;
}

/* Some algorithms spread a connection's packets over real time, even on loopback. Every kernel has this one.
 * The moment at which a send buffer is full depends on real time too, so it gets room for a whole reply. */
static void stop_pacing(const struct thread *one, int descriptor) {
    int file = borrow(one->process, descriptor), size = SEND_BUFFER_BYTES;
    if (!setsockopt(file, IPPROTO_TCP, TCP_CONGESTION, "reno", strlen("reno")))
        setsockopt(file, SOL_SOCKET, SO_SNDBUFFORCE, &size, sizeof size);
    close(file);
}

/* A cache, such as Python's bytecode, is filled on one replica and not on another. So only the stores count. */
static bool may_be_in_store(struct thread *one, uint64_t address) {
    char path[MARK_BYTES_MAX] = "";
    if (!read_memory(one, address, path, sizeof path - 1)) /* It ends near the end of a page. */
        read_memory(one, address, path, -address % 4096 < sizeof path ? -address % 4096 : 0);
    for (char **store = store_paths; *store; store++)
        if (!strncmp(path, *store, strlen(*store))) return true;
    return *path != '/';
}

/* Returns 0 unless the call is a point. Otherwise the result is the same whenever a loop makes that call again. */
static uint64_t mark_of(struct thread *one) {
    const struct user_regs_struct *call = &one->entry;
    struct flock lock;
    unsigned char data[MARK_BYTES_MAX];
    uint64_t mark = 1, size = call->rdx < sizeof data ? call->rdx : sizeof data;
    switch (call->orig_rax) {
    case SYS_fcntl:
        return read_memory(one, call->rdx, &lock, sizeof lock) && lock.l_type != F_UNLCK ? call->rsp : 0;
    case SYS_rename: case SYS_unlink:
        return may_be_in_store(one, call->rdi) ? call->rsp : 0;
    case SYS_renameat: case SYS_renameat2: case SYS_unlinkat:
        return may_be_in_store(one, call->rsi) ? call->rsp : 0;
    case SYS_writev: case SYS_sendmsg:
        return S_ISSOCK(used_file.st_mode) ? has_sent = true : 0;
    case SYS_write: case SYS_sendto:
        if (!S_ISSOCK(used_file.st_mode) || !read_memory(one, call->rsi, data, size)) return 0;
        for (unsigned at = 0; at < size; at++) /* Times and lengths vary. */
            if (data[at] >= 'A') mark = mark * 1099511628211 + data[at];
        return has_sent = true, mark | 1;
    }
    return 0;
}

static bool leads_to_database(const struct thread *one, int descriptor) {
    struct sockaddr_un peer;
    socklen_t size = sizeof peer;
    int file = borrow(one->process, descriptor);
    bool is_connected = file >= 0 && !getpeername(file, (struct sockaddr *)&peer, &size);
    return close(file), is_connected && (is_database_address(&peer, size) || is_database_port(&peer, size));
}

/* Call this for each call of the thread with the turn. How many calls a long message takes depends on the load, so only
 * the first is a tick, until the thread reads. */
static void tick_for_message(struct thread *one, bool is_point) {
    switch (one->entry.orig_rax) {
    case SYS_read: case SYS_readv: case SYS_recvfrom: case SYS_recvmsg: one->is_sending = false; break;
    case SYS_write: case SYS_writev: case SYS_sendto: case SYS_sendmsg:
        if (is_point && !one->is_sending && leads_to_database(one, one->entry.rdi)) one->is_sending = true, tick();
    }
}

/* Counts a point, and returns whether the thread must stop before it.
 *
 * What a thread does first after a sleep is taken for its *poll*. When a worker polls again, it has no job in hand. */
static bool stops_at_point(struct thread *one) {
    uint64_t mark = mark_of(one);
    tick_for_message(one, mark);
    if (!mark) return false;
    busy_since_ns = real_ns(), walk_end_ns = 0;
    if (one->has_slept) one->poll_mark = mark, one->has_slept = false;
    if (++point_count > point_limit) stopped_at = mark == one->poll_mark && mark > 1 ? AT_POLL : AT_POINT;
    return one->is_cut = stopped_at;
}
