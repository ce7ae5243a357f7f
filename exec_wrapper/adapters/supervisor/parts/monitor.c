/* The monitor thread of Go, `sysmon`. It looks at the other threads up to 50,000 times a second, at moments that would
 * differ between replicas. A program needs only one of its services: when a goroutine blocks in a system call, the
 * monitor gives the only processor to the next one. So it sleeps until everything is idle, and a thread is in such a call.
 * The clock does not move for that.
 */

#define FIRST_SLEEP_NS 20000 /* Go starts the monitor before any code of the program. */
#define POLLED_EVENTS 128    /* by the runtime, at once */
#define WAKES_MAX 4          /* in a row; it takes a processor away at its second look */

/* Returns whether an idle thread has no processor of Go. It then waits for a note, or for the network. */
static bool is_parked(const struct thread *one) {
    const struct user_regs_struct *call = &one->entry;
    if (one->is_suspended) return false;
    if (one->is_held || one->state == 'Z') return true;
    if (call->orig_rax == SYS_epoll_pwait) return one->is_in_call && call->rdx == POLLED_EVENTS;
    return one->is_in_call && call->orig_rax == SYS_futex && call->rsi == FUTEX_WAIT_PRIVATE && !call->rdx;
}

static struct thread *monitor_of(pid_t process) {
    struct thread *one = threads;
    while (one && !(one->is_monitor && one->process == process)) one = one->next;
    return one;
}

/* Call this for each system call that the supervisor sees. */
static void note_call(struct thread *one) {
    if (!program_of(one)->is_go) return;
    struct thread *monitor = monitor_of(one->process);
    bool is_sleep = one->entry.orig_rax == SYS_nanosleep && one->is_waiting;
    if (!monitor) one->is_monitor = is_sleep && one->length_ns == FIRST_SLEEP_NS;
    else monitor->wake_count = one == monitor && is_sleep ? monitor->wake_count + 1 : 0;
}

static bool is_sleeping_monitor(const struct thread *one) {
    return one->is_monitor && one->is_waiting && one->entry.orig_rax == SYS_nanosleep;
}

/* Returns when a thread's wait expires. For a monitor, this holds only while all threads are idle. */
static int64_t deadline_of(const struct thread *one) {
    if (!is_sleeping_monitor(one)) return one->deadline_ns;
    struct thread *other = threads;
    while (other && (other == one || other->process != one->process || is_parked(other))) other = other->next;
    return !other ? NEVER : one->wake_count < WAKES_MAX ? now_ns : one->deadline_ns;
}
