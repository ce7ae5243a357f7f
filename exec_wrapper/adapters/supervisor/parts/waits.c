/* System calls with a timeout. */

#define SHORT_WAIT_NS 10000000 /* Python waits 5 ms at a time for its interpreter lock. */
#define SOCKETS_MAX 256
#define EMPTY_WAITS_MAX 2048
#define SPIN_STEP_NS 250000 /* about the real time of one such call */

/* The values of SO_RCVTIMEO. */
static struct { ino_t inode; int64_t length_ns; pid_t process; int descriptor; } sockets[SOCKETS_MAX];
static unsigned socket_count;

static int64_t *timeout_of_socket(ino_t inode) {
    for (unsigned at = 0; inode && at < socket_count && at < SOCKETS_MAX; at++)
        if (sockets[at].inode == inode) return &sockets[at].length_ns;
    return NULL;
}

/* Returns the next place in the ring that no open socket has. If there is none, the oldest is forgotten. */
static unsigned free_place(void) {
    for (int tries = 0; tries < SOCKETS_MAX; tries++, socket_count++) {
        unsigned at = socket_count % SOCKETS_MAX;
        struct thread owner = {.id = sockets[at].process};
        if (!sockets[at].inode || socket_of(&owner, sockets[at].descriptor) != sockets[at].inode) break;
    }
    return socket_count++ % SOCKETS_MAX;
}

static bool set_socket_timeout(struct thread *one, struct user_regs_struct *call) {
    int64_t time[2];
    if (call->orig_rax != SYS_setsockopt || (int)call->rsi != SOL_SOCKET || (int)call->rdx != SO_RCVTIMEO) return false;
    ino_t inode = socket_of(one, call->rdi);
    if (!inode || !read_memory(one, call->r10, time, sizeof time) || to_ns(time, 1000) < 0) return false;
    if (!timeout_of_socket(inode)) sockets[free_place()] = (__typeof__(*sockets)){inode, 0, one->process, call->rdi};
    *timeout_of_socket(inode) = to_ns(time, 1000) ?: NEVER;
    return answer(call, 0);
}

/* A loop such as `while not done: sleep(0)` may wait for a timer. So after many waits of no length, each takes a moment.
 * Call this for every wait. */
static bool is_spinning(struct thread *one, bool is_empty) {
    if (!is_empty || program_of(one)->is_go) return one->empty_wait_count = 0, false;
    return one->empty_wait_count == EMPTY_WAITS_MAX || (one->empty_wait_count++, false);
}

/* Removes the timeout from `call`, and returns its length. Returns -1 if the call has none, or does not wait. */
static int64_t take_timeout(struct thread *one, struct user_regs_struct *call) {
    __typeof__(call->rdi) *place;
    int64_t unit_ns = 1, time[2], *known;
    bool is_absolute = false, is_wall = false, is_sleep = false;
    one->result = 0;
    switch (call->orig_rax) {
    case SYS_epoll_wait: case SYS_epoll_pwait: case SYS_poll:
        place = call->orig_rax == SYS_poll ? &call->rdx : &call->r10;
        int length_ms = *place;
        if (is_spinning(one, !length_ms)) return *place = -1, SPIN_STEP_NS;
        return length_ms <= 0 ? -1 : (*place = -1, length_ms * 1000000LL);
    case SYS_read: case SYS_readv: case SYS_recvfrom: case SYS_recvmsg: case SYS_accept: case SYS_accept4:
        known = S_ISSOCK(used_file.st_mode) ? timeout_of_socket(used_file.st_ino) : NULL;
        return one->result = -EAGAIN, known ? *known : -1;
    case SYS_nanosleep: place = &call->rdi, is_sleep = true; break;
    case SYS_clock_nanosleep:
        if (is_cpu_clock(call->rdi)) return -1;
        place = &call->rdx, is_sleep = true, is_absolute = call->rsi & TIMER_ABSTIME, is_wall = is_wall_clock(call->rdi);
        break;
    case SYS_futex:
        is_absolute = (call->rsi & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET, is_wall = call->rsi & FUTEX_CLOCK_REALTIME;
        if (!is_absolute && (call->rsi & FUTEX_CMD_MASK) != FUTEX_WAIT) return -1;
        place = &call->r10, one->result = -ETIMEDOUT;
        break;
    case SYS_epoll_pwait2: place = &call->r10; break;
    case SYS_ppoll: place = &call->rdx; break;
    case SYS_select: place = &call->r8, unit_ns = 1000; break;
    case SYS_pselect6: place = &call->r8; break;
    case SYS_rt_sigtimedwait: place = &call->rdx, one->result = -EAGAIN; break;
    case SYS_semtimedop: place = &call->r10, one->result = -EAGAIN; break;
    default: return -1;
    }
    int64_t length_ns = *place && read_memory(one, *place, time, sizeof time) ? to_ns(time, unit_ns) : -1;
    int64_t clock_ns = !is_absolute ? 0 : is_wall ? wall_ns() : now_ns;
    if (is_spinning(one, 0 <= length_ns && length_ns <= clock_ns)) length_ns = SPIN_STEP_NS, is_absolute = false;
    if (length_ns < 0 || (!length_ns && !is_absolute)) return -1;
    *place = 0;
    if (is_sleep) call->orig_rax = SYS_pause;
    if (!is_absolute) return length_ns;
    /* Ruby waits again until its clock is past the deadline. */
    return length_ns == clock_ns ? 1000 : until(length_ns, is_wall);
}

/* Returns whether the call was changed. One that the kernel repeats after a signal keeps its deadline. */
static bool begin_wait(struct thread *one, struct user_regs_struct *call, bool is_repeated) {
    int64_t length_ns = take_timeout(one, call);
    if (begin_poll(one, call, is_repeated) && length_ns < 0) length_ns = NEVER;
    if (length_ns < 0) return false;
    if (!is_repeated) one->deadline_ns = after(length_ns), one->length_ns = length_ns;
    return one->is_waiting = true;
}

/* Some calls report how much of their timeout is left. */
static void report_rest(struct thread *one, bool has_expired) {
    const struct user_regs_struct *call = &one->entry;
    bool is_relative = call->orig_rax == SYS_clock_nanosleep && !(call->rsi & TIMER_ABSTIME);
    uint64_t address = is_select(call->orig_rax) ? call->r8 : has_expired ? 0 : call->orig_rax == SYS_nanosleep ? call->rsi : is_relative ? call->r10 : 0;
    int64_t time[2];
    from_ns(has_expired ? 0 : until(one->deadline_ns, false), time, call->orig_rax == SYS_select ? 1000 : 1);
    write_memory(one, address, time, sizeof time);
    static const char no_descriptors[DESCRIPTORS_MAX / 8];
    uint64_t sets[] = {call->rsi, call->rdx, call->r10};
    for (size_t at = 0; at < COUNT(sets) && is_select(call->orig_rax) && has_expired; at++)
        write_memory(one, sets[at], no_descriptors, set_bytes(call));
}

/* Restores the call's arguments. If the supervisor has interrupted it, it gets the result of a timeout. */
static void end_wait(struct thread *one, long result) {
    struct user_regs_struct call = one->entry;
    if (repeats_poll(one, result)) return (void)(one->is_waiting = one->is_expiring = false);
    one->poll_phase = NO_POLL;
    /* Under ptrace, even a signal that is ignored ends some calls with EINTR. */
    bool restarts = (RESTART_FIRST <= result && result <= RESTART_LAST) || result == -EINTR;
    bool has_expired = one->is_expiring && restarts;
    report_rest(one, has_expired);
    /* A handler ends every wait that has a timeout. Without one, the kernel must repeat the call through the filter. */
    call.rax = has_expired ? one->result : restarts && (one->length_ns != NEVER || result == RESTART_FIRST) ? RESTART_UNLESS_HANDLED : result;
    one->is_restarting = restarts && !has_expired;
    one->has_slept |= has_expired && one->length_ns > SHORT_WAIT_NS;
    one->is_waiting = one->is_expiring = false;
    ptrace(PTRACE_SETREGS, one->id, 0, &call);
}

/* After a handler, the next call from the same place is a new wait. */
static void note_signal(struct thread *one, int signal) {
    if (one->is_rewound) interrupt_poll(one);
    if (one->is_restarting && signal) one->is_restarting = !catches(one, signal);
}

static void expire(struct thread *one) {
    one->is_expiring = one->is_hot = true, one->is_settled = false;
    ptrace(PTRACE_INTERRUPT, one->id, 0, 0);
}

struct due { int64_t at_ns; struct thread *thread; struct timer *timer; };

/* Returns what expires next in a process, or with 0 in any. Among equal deadlines, the oldest thread is first. */
static struct due next_due(pid_t process) {
    struct due first = {NEVER};
    for (struct thread *one = threads; one; one = one->next)
        if (one->is_waiting && !one->is_held && (!process || one->process == process) && deadline_of(one) < first.at_ns)
            first = (struct due){deadline_of(one), one};
    for (struct timer *one = timers; one; one = one->next)
        if (one->deadline_ns < first.at_ns && (!process || one->process == process))
            first = (struct due){one->deadline_ns, NULL, one};
    return first;
}
