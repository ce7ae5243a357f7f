/* Waits for several descriptors: poll(), select() and epoll_wait().
 *
 * Such a call wakes while the thread with the turn goes on, so its result would depend on which of them is faster. The
 * thread therefore sleeps in a call that consumes nothing, and its result is *stale*. When all threads are idle, it
 * repeats the call. Only then does it collect the events of an epoll instance.
 */

#ifndef SYS_epoll_pwait2
#define SYS_epoll_pwait2 441
#endif
#define DESCRIPTORS_MAX 65536
#define CALL_BYTES 2 /* of the instruction */
enum { RESTART_FIRST = -516, RESTART_UNLESS_HANDLED = -514, RESTART_LAST = -512 }; /* the kernel's ERESTART values */

static pid_t asker; /* It repeats its call without a turn. */

static bool is_epoll(long number) { return number == SYS_epoll_wait || number == SYS_epoll_pwait || number == SYS_epoll_pwait2; }
static bool is_select(long number) { return number == SYS_select || number == SYS_pselect6; }

static size_t set_bytes(const struct user_regs_struct *call) {
    return (uint32_t)call->rdi > DESCRIPTORS_MAX ? 0 : ((uint32_t)call->rdi + 63) / 64 * 8;
}

static bool lacks_timeout(const struct user_regs_struct *call) {
    switch (call->orig_rax) {
    case SYS_poll: return (int)call->rdx < 0;
    case SYS_epoll_wait: case SYS_epoll_pwait: return (int)call->r10 < 0;
    case SYS_ppoll: return !call->rdx;
    case SYS_epoll_pwait2: return !call->r10;
    }
    return is_select(call->orig_rax) && !call->r8;
}

/* Call this when the timeout of the call has been removed. Returns whether it is such a wait, and may have changed. */
static bool begin_poll(struct thread *one, struct user_regs_struct *call, bool is_repeated) {
    bool collects = is_repeated && one->poll_phase == COLLECTS && is_epoll(call->orig_rax);
    one->poll_phase = !lacks_timeout(call) ? NO_POLL : collects ? COLLECTS : SLEEPS;
    if (!one->poll_phase) return false;
    if (is_select(call->orig_rax)) {
        uint64_t sets[] = {call->rsi, call->rdx, call->r10}, size = set_bytes(call);
        if (!(one->sets = realloc(one->sets, COUNT(sets) * size + 1))) fail("malloc");
        for (size_t at = 0; at < COUNT(sets); at++)
            if (sets[at]) read_memory(one, sets[at], one->sets + at * size, size);
    }
    if (!is_epoll(call->orig_rax)) return true;
    uint64_t mask = call->orig_rax == SYS_epoll_wait ? 0 : call->r8;
    /* The place for the events holds the argument of ppoll(). The kernel refuses a call that has no such place. */
    if (collects || (int)call->rdi < 0 || (int)call->rdx <= 0 || !call->rsi || write_memory(one, call->rsi, &(struct pollfd){call->rdi, POLLIN}, sizeof(struct pollfd)))
        return one->poll_phase = COLLECTS, call->orig_rax = SYS_epoll_wait, call->r10 = 0, true;
    call->orig_rax = SYS_ppoll, call->rdi = call->rsi, call->rsi = 1, call->rdx = 0, call->r10 = mask, call->r8 = call->r9;
    return true;
}

/* Returns whether the thread will repeat the call that has just ended with this result. */
static bool repeats_poll(struct thread *one, long result) {
    struct user_regs_struct call = one->entry;
    bool is_alone = one->id == turn || one->id == asker, has_slept = one->poll_phase == SLEEPS;
    if (has_slept ? result <= 0 || (is_alone && !is_epoll(call.orig_rax)) : one->poll_phase != COLLECTS || result) return false;
    uint64_t sets[] = {call.rsi, call.rdx, call.r10}, size = set_bytes(&call);
    for (size_t at = 0; at < COUNT(sets) && is_select(call.orig_rax); at++) write_memory(one, sets[at], one->sets + at * size, size);
    call.rax = call.orig_rax, call.rip -= CALL_BYTES, ptrace(PTRACE_SETREGS, one->id, 0, &call);
    one->poll_phase = !is_alone ? IS_STALE : has_slept ? COLLECTS : SLEEPS;
    return one->is_restarting = one->is_rewound = true;
}

/* A signal that comes before the repetition interrupts the call, as if the thread had slept on. */
static void interrupt_poll(struct thread *one) {
    struct user_regs_struct call = one->entry;
    call.rax = RESTART_UNLESS_HANDLED, ptrace(PTRACE_SETREGS, one->id, 0, &call);
    one->is_rewound = false, one->poll_phase = NO_POLL;
}

static struct thread *first_stale(void) {
    struct thread *one = threads;
    while (one && !(one->poll_phase == IS_STALE && one->state != 'Z')) one = one->next;
    return one;
}
