/* What the supervisor does when a traced thread stops. */

#define TRACE_OPTIONS (PTRACE_O_TRACESECCOMP | PTRACE_O_TRACESYSGOOD | PTRACE_O_TRACEEXEC | PTRACE_O_EXITKILL | \
                       PTRACE_O_TRACECLONE | PTRACE_O_TRACEFORK | PTRACE_O_TRACEVFORK | PTRACE_O_TRACEVFORKDONE)
#define END_OF_CALL (SIGTRAP | 0x80)

static pid_t starting; /* It has attached itself, and needs no turn until it executes its program. */

/* Returns the descriptor that a call reads or writes, or -1. */
static int used_by(const struct user_regs_struct *call) {
    switch (call->orig_rax) {
    case SYS_read: case SYS_readv: case SYS_recvfrom: case SYS_recvmsg: case SYS_accept: case SYS_accept4:
    case SYS_sendto: case SYS_sendmsg:
        return call->rdi;
    }
    return written_by(call);
}

/* Returns whether the thread must be held, although it may have the turn. */
static bool on_call(struct thread *one) {
    struct user_regs_struct call;
    if (ptrace(PTRACE_GETREGS, one->id, 0, &call)) return false;
    bool is_repeated = one->is_restarting && one->entry.rip == call.rip && one->entry.rsp == call.rsp;
    used_file = used_by(&call) < 0 ? (struct stat){0} : status_of(one, used_by(&call));
    if (S_ISSOCK(used_file.st_mode)) walk_end_ns = 0;
    bool is_answered = read_clock(one, &call) || use_timer(one, &call) || set_socket_timeout(one, &call) || use_watcher(one, &call);
    enum verdict verdict = is_answered ? CHANGED : is_direct(one, &call) ? begin_direct_call(&call) : PASSED;
    if (verdict == CHANGED) return ptrace(PTRACE_SETREGS, one->id, 0, &call), false;
    one->entry = call, one->is_restarting = one->is_rewound = false, one->is_amended = verdict == AMENDED;
    if (begin_wait(one, &call, is_repeated)) ptrace(PTRACE_SETREGS, one->id, 0, &call);
    if (creates_watcher(call.orig_rax)) ask_for_socket(&call), ptrace(PTRACE_SETREGS, one->id, 0, &call);
    long number = one->entry.orig_rax;
    if (number == SYS_listen || number == SYS_connect) stop_pacing(one, call.rdi);
    if (number == SYS_connect) note_own_client(one), walk_end_ns = 0;
    one->is_in_call = one->is_amended || may_yield(one);
    one->pipe = S_ISFIFO(used_file.st_mode) ? used_file.st_ino : 0;
    if (one->id != asker) note_call(one);
    if (one->id != turn) return false;
    await_others(one);
    if (sends_to_client(one) && ++client_send_count % SENDS_PER_POINT) return false;
    may_have_woken = is_exchanging(one) && !S_ISREG(used_file.st_mode), last_pipe = one->pipe;
    return stops_at_point(one) || (number == SYS_fcntl && ++one->lock_count >= LOCKS_MAX);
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
    return !one->is_rewound && has_yielded(one, result);
}

static void on_exec(struct thread *one) {
    unsigned long former_id = one->id;
    ptrace(PTRACE_GETEVENTMSG, one->id, 0, &former_id);
    struct thread *former = (pid_t)former_id == one->id ? NULL : find_thread(former_id);
    if (former) forget_thread(former); /* It has taken the id of the first thread. */
    if (turn == (pid_t)former_id) turn = last_turn = one->id;
    if (starting == one->id) starting = 0;
    one->is_waiting = one->is_expiring = one->is_in_call = one->is_held = one->is_suspended = one->is_rewound = false;
    one->poll_phase = NO_POLL, doubt_all();
    delete_timers(one->process, 1 << POSIX_TIMER, -1), forget_timer_files(one->process, -1);
    begin_program(one);
}

static void on_stop(struct thread *one, int event, int signal) {
    bool is_held = false;
    unsigned long child;
    one->is_suspended = event == PTRACE_EVENT_VFORK;
    switch (event) {
    case PTRACE_EVENT_SECCOMP: is_held = on_call(one); break;
    case PTRACE_EVENT_EXEC: on_exec(one); break;
    case PTRACE_EVENT_CLONE: case PTRACE_EVENT_FORK: case PTRACE_EVENT_VFORK:
        if (!ptrace(PTRACE_GETEVENTMSG, one->id, 0, &child)) thread_of(child, true);
        break;
    case PTRACE_EVENT_STOP:
        if (signal == SIGTRAP) break;
        one->is_suspended = true; /* until SIGCONT */
        ptrace(PTRACE_LISTEN, one->id, 0, 0);
        return;
    case 0:
        if (signal == END_OF_CALL) is_held = on_end_of_call(one);
        else one->signal = signal, screen_signal(one), note_signal(one, one->signal);
    }
    bool is_asking = one->id == asker && (one->is_rewound || (event == PTRACE_EVENT_SECCOMP && one->poll_phase));
    if (one->id == starting || is_asking || (one->id == turn && !is_held)) resume(one);
    else one->is_held = one->is_settled = true, one->is_hot = false;
}

/* Handles one stop or exit of the chosen threads, and returns whether there was one. `kinds` are options of waitid(). */
static bool handle_event(idtype_t choice, pid_t id, int kinds) {
    siginfo_t info = {0};
    if (waitid(choice, id, &info, kinds | __WALL | WNOHANG) || !(id = info.si_pid)) return false;
    bool has_stopped = info.si_code == CLD_TRAPPED || info.si_code == CLD_STOPPED;
    struct thread *one = has_stopped ? thread_of(id, true) : find_thread(id);
    if (one && has_stopped) return one->is_hot = true, on_stop(one, info.si_status >> 8, info.si_status & 0xff), true;
    if (one) note_exit(one, info.si_code != CLD_EXITED, info.si_status), forget_thread(one);
    delete_timers(id, 1 << ALARM | 1 << POSIX_TIMER, -1), forget_timer_files(id, -1);
    return true;
}

/* Returns whether there were any. */
static bool handle_events(int kinds) {
    enum { EVENTS_MAX = 1000 }; /* A busy program must not keep the commands waiting. */
    int count = 0;
    while (count < EVENTS_MAX && handle_event(P_ALL, 0, kinds)) count++;
    return count;
}

/* An exec waits for this. */
static void reap_siblings(pid_t process) {
    for (struct thread *one = threads, *next; one; one = next) {
        next = one->next;
        if (one->process == process && one->id != process) handle_event(P_PID, one->id, WEXITED);
    }
}

/* Reaps threads, and at most one process, whose parent then gets its signal. Returns whether there were any. */
static bool reap(void) {
    bool has_reaped = false;
    for (struct thread *one = threads, *next; one; one = next) {
        next = one->next;
        if (one->is_traced && one->state == 'Z' && one->id != one->process) has_reaped |= handle_event(P_PID, one->id, WEXITED);
    }
    for (struct thread *one = threads; one; one = one->next)
        if (one->is_traced && one->state == 'Z' && handle_event(P_PID, one->id, WEXITED)) return true;
    return has_reaped;
}
