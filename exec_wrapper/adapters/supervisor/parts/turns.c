/* Turns make a daemon's threads run in the same order on all replicas.
 *
 * Only the thread with the turn runs. One that starts or wakes up is held. When all threads and the databases are
 * blocked or held, the next one by age gets the turn. A thread that has sent something continues only when the databases
 * are idle, so a reply has always arrived when the thread looks for it.
 *
 * A *point* is a call that may begin a change of a store. The adapter counts points, and can end a run before one.
 */

#define MARK_BYTES_MAX 256

static pid_t turn, last_turn;
static bool has_sent;
static char **store_paths;
static int64_t point_count, point_limit = NEVER;
static int64_t busy_since_ns; /* the real time of the last progress; see `while_busy` */
static enum { NO_POINT, AT_POINT, AT_POLL } stopped_at;

static void resume(struct thread *one) {
    ptrace(one->is_in_call ? PTRACE_SYSCALL : PTRACE_CONT, one->id, 0, one->signal);
    one->signal = one->is_held = false;
    one->is_hot = true;
}

static void give_turn(struct thread *one) {
    turn = last_turn = one->id;
    has_sent = one->is_in_call, one->is_cut = false; /* A call before which it was held may send something. */
    resume(one);
}

/* Returns the held thread that follows the last one with the turn. */
static struct thread *next_held(bool is_cut) {
    struct thread *last = find_thread(last_turn), *first = last && last->next ? last->next : threads, *one = first;
    while (one && !(one->is_held && one->is_cut == is_cut))
        if ((one = one->next ?: threads) == first) return NULL;
    return one;
}

/* A thread that polls in a loop, as Node.js does for its pool, would otherwise keep the turn. */
static bool has_yielded(const struct thread *one, long result) {
    switch (one->entry.orig_rax) {
    case SYS_sched_yield: case SYS_nanosleep: case SYS_clock_nanosleep: case SYS_wait4: case SYS_waitid:
    case SYS_epoll_wait: case SYS_epoll_pwait: case SYS_epoll_pwait2:
    case SYS_poll: case SYS_ppoll: case SYS_select: case SYS_pselect6:
        return result == 0;
    }
    return false;
}

static void await_databases(void) {
    int64_t end_ns = real_ns() + 10 * SECOND_NS; /* The supervisor must go on handling commands. */
    for (long pause_ns = 10000; has_sent && !are_idle(false) && real_ns() < end_ns; pause_ns += pause_ns / 8)
        nanosleep(&(struct timespec){0, pause_ns < 2000000 ? pause_ns : 2000000}, NULL);
    has_sent = false;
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
        return socket_of(one, call->rdi) ? has_sent = true : 0;
    case SYS_write: case SYS_sendto:
        if (!socket_of(one, call->rdi) || !read_memory(one, call->rsi, data, size)) return 0;
        for (unsigned at = 0; at < size; at++) /* Times and lengths vary. */
            if (data[at] >= 'A') mark = mark * 1099511628211 + data[at];
        return has_sent = true, mark | 1;
    }
    return 0;
}

/* Counts a point, and returns whether the thread must stop before it.
 *
 * What a thread does first after a sleep is taken for its *poll*. When a worker polls again, it has no job in hand. */
static bool stops_at_point(struct thread *one) {
    uint64_t mark = mark_of(one);
    if (!mark) return false;
    busy_since_ns = real_ns(); /* A loop with points is cut by their count, which does not depend on the load. */
    if (one->has_slept) one->poll_mark = mark, one->has_slept = false;
    if (++point_count > point_limit) stopped_at = mark == one->poll_mark && mark > 1 ? AT_POLL : AT_POINT;
    return one->is_cut = stopped_at;
}
