/* Protects jobs from a stop signal that is meant for others, and notes failures. See `Protection` in __init__.py. */

static int64_t failed_status; /* see Report.failed_status */

static void protect(pid_t process, enum protection protection) {
    struct thread *first = find_thread(process);
    if (!first) return;
    first->protection = protection;
    if (protection || !first->deferred_signal) return;
    kill(process, first->deferred_signal);
    first->deferred_signal = 0;
}

static bool is_job(pid_t inner_id) {
    struct thread *one = threads;
    while (one && !(one->is_traced && one->inner_id == inner_id)) one = one->next;
    return one && (one->protection == SPARED || one->protection == WATCHED);
}

/* Call this when a thread is about to get a signal. A sender outside the daemon's namespace has no id. */
static void screen_signal(struct thread *one) {
    siginfo_t info;
    struct thread *first = find_thread(one->process);
    if (!first || ptrace(PTRACE_GETSIGINFO, one->id, 0, &info)) return;
    if (info.si_code != SI_USER && info.si_code != SI_TKILL) return;
    bool is_stop = one->signal == SIGTERM || one->signal == SIGINT || one->signal == SIGQUIT;
    if (is_stop && one->signal == first->given_signal && info.si_pid != first->inner_id) {
        one->signal = 0; /* Many programs take a second one for the order to exit at once. */
    } else if (!info.si_pid) {
        first->given_signal = one->signal;
    } else if (!first->protection || one->signal == SIGPIPE || one->signal == SIGCONT) {
        return;
    } else if (is_job(info.si_pid)) { /* A job may end its own helpers. */
        if (first->protection == WATCHED && info.si_pid != first->inner_id && !first->given_signal) first->protection = SPARED;
    } else if (first->protection != SHIELDED && catches(one, one->signal)) {
        first->given_signal = one->signal;
        first->protection = WATCHED;
    } else {
        first->deferred_signal = one->signal;
        one->signal = 0;
    }
}

static void note_exit(const struct thread *one, bool is_killed, int status) {
    int code = is_killed ? 128 + status : status;
    bool has_obeyed = one->given_signal && code == 128 + one->given_signal;
    if (one->given_signal && code && !has_obeyed) failed_status = code;
    else if (one->protection == WATCHED && (is_killed || has_obeyed) && !failed_status) failed_status = -one->id;
}
