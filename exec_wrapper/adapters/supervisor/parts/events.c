/* What the supervisor does when a traced thread stops. */

#define TRACE_OPTIONS (PTRACE_O_TRACESECCOMP | PTRACE_O_TRACESYSGOOD | PTRACE_O_TRACEEXEC | PTRACE_O_EXITKILL | \
                       PTRACE_O_TRACECLONE | PTRACE_O_TRACEFORK | PTRACE_O_TRACEVFORK | PTRACE_O_TRACEVFORKDONE)
#define END_OF_CALL (SIGTRAP | 0x80)

static pid_t starting; /* It has attached itself, and needs no turn until it executes its program. */

static int64_t failed_status; /* that of a process which has failed after a signal from the adapter */

/* A sender outside the daemon's namespace has no id. */
static void note_sender(struct thread *one) {
    siginfo_t info;
    struct thread *first = takes_turns ? find_thread(one->process) : NULL;
    if (first && !ptrace(PTRACE_GETSIGINFO, one->id, 0, &info) && (info.si_code == SI_USER || info.si_code == SI_TKILL) && !info.si_pid)
        first->given_signal = info.si_signo;
}

static void note_exit(const struct thread *one, int status) {
    int code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
    if (one->given_signal && code && code != 128 + one->given_signal) failed_status = code;
}

/* Returns whether the thread must be held, although it may have the turn. */
static bool on_call(struct thread *one) {
    struct user_regs_struct call;
    if (ptrace(PTRACE_GETREGS, one->id, 0, &call)) return false;
    bool is_repeated = one->is_restarting && one->entry.rip == call.rip && one->entry.rsp == call.rsp;
    bool is_answered = read_clock(one, &call) || use_timer(one, &call) || set_socket_timeout(one, &call) || use_watcher(one, &call);
    enum verdict verdict = is_answered ? CHANGED : is_direct(one, &call) ? begin_direct_call(&call) : PASSED;
    if (verdict == CHANGED) return ptrace(PTRACE_SETREGS, one->id, 0, &call), false;
    one->entry = call, one->is_restarting = false, one->is_amended = verdict == AMENDED;
    if (begin_wait(one, &call, is_repeated)) ptrace(PTRACE_SETREGS, one->id, 0, &call);
    if (creates_watcher(call.orig_rax)) ask_for_socket(&call), ptrace(PTRACE_SETREGS, one->id, 0, &call);
    note_call(one);
    one->is_in_call = takes_turns || one->is_waiting || one->is_amended || creates_timer(one->entry.orig_rax);
    if (one->id != turn) return false;
    await_databases();
    return stops_at_point(one);
}

/* Returns whether the thread gives up the turn. */
static bool on_end_of_call(struct thread *one) {
    long result = ptrace(PTRACE_PEEKUSER, one->id, offsetof(struct user_regs_struct, rax), 0);
    if (creates_timer(one->entry.orig_rax)) note_new_timer(one, result);
    if (creates_watcher(one->entry.orig_rax)) note_new_watcher(one, result);
    long amended = one->is_amended ? (caller = one, end_direct_call(&one->entry, result)) : result;
    if (amended != result) ptrace(PTRACE_POKEUSER, one->id, offsetof(struct user_regs_struct, rax), amended);
    if (one->is_waiting) end_wait(one, result);
    one->is_in_call = one->is_amended = false;
    return takes_turns && has_yielded(one, result);
}

static void on_exec(struct thread *one) {
    unsigned long former_id = one->id;
    ptrace(PTRACE_GETEVENTMSG, one->id, 0, &former_id);
    struct thread *former = (pid_t)former_id == one->id ? NULL : find_thread(former_id);
    if (former) forget_thread(former); /* It has taken the id of the first thread. */
    if (turn == (pid_t)former_id) turn = last_turn = one->id;
    if (starting == one->id) starting = 0;
    one->is_waiting = one->is_expiring = one->is_in_call = one->is_held = one->is_suspended = false;
    delete_timers(one->process, 1 << POSIX_TIMER, -1), forget_timer_files(one->process, -1);
    begin_program(one);
}

static void on_child(struct thread *child, int event) {
    if (child && event == PTRACE_EVENT_FORK && child->program.kept) number_of(child);
}

static void on_stop(struct thread *one, int event, int signal) {
    bool is_held = false;
    unsigned long child;
    one->is_suspended = event == PTRACE_EVENT_VFORK;
    switch (event) {
    case PTRACE_EVENT_SECCOMP: is_held = on_call(one); break;
    case PTRACE_EVENT_EXEC: on_exec(one); break;
    case PTRACE_EVENT_CLONE: case PTRACE_EVENT_FORK: case PTRACE_EVENT_VFORK:
        if (!ptrace(PTRACE_GETEVENTMSG, one->id, 0, &child)) on_child(thread_of(child, true), event);
        break;
    case PTRACE_EVENT_STOP:
        if (signal == SIGTRAP) break;
        one->is_suspended = true; /* until SIGCONT */
        ptrace(PTRACE_LISTEN, one->id, 0, 0);
        return;
    case 0:
        if (signal == END_OF_CALL) is_held = on_end_of_call(one);
        else one->signal = signal, note_signal(one, signal), note_sender(one);
    }
    if (takes_turns && one->id != starting && (is_held || one->id != turn)) one->is_held = true;
    else resume(one);
}

/* Handles all stops and exits that have happened, and returns whether there were any. */
static bool handle_events(void) {
    enum { EVENTS_MAX = 1000 }; /* A busy program must not keep the commands waiting. */
    int count = 0, status;
    for (pid_t id; count < EVENTS_MAX && (id = waitpid(-1, &status, __WALL | WNOHANG)) > 0; count++) {
        struct thread *one = WIFSTOPPED(status) ? thread_of(id, true) : find_thread(id);
        if (one && WIFSTOPPED(status)) {
            one->is_hot = true;
            on_stop(one, status >> 16, WSTOPSIG(status));
            continue;
        }
        if (one) note_exit(one, status), forget_thread(one);
        delete_timers(id, 1 << ALARM | 1 << POSIX_TIMER, -1), forget_timer_files(id, -1);
    }
    if (count) active_ns = real_ns();
    return count;
}
