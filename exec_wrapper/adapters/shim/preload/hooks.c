/* The shim's side of the hooks for Python, Node.js, Ruby and Perl.
 *
 * A hook calls the shim by asking for the priority of a process that cannot exist. All four languages can do so without
 * a native extension, and it costs no system call.
 */

enum hook_call {
    GET_REQUEST = 0x53500000, /* returns a number that differs for each request, or 0 outside of one */
    BEGIN_TIMERS,             /* this thread's event loop has timers that continue the request's work */
    END_TIMERS,
    BEGIN_TASK,               /* the request has started a task in this thread's event loop */
    END_TASK,
    SET_SYNCHRONOUS,          /* this process accepts no connection while it works for a request */
    HAS_AGREED_MONOTONIC,
    BEGIN_JOB,                /* this thread of a pool runs a job that the request has submitted */
    END_JOB,
    IS_TIMER,                 /* returns whether this thread has woken up by itself */
    IS_SUPERVISED,            /* returns whether a supervisor sees its timers, so that no hook need report them */
    FEIGN_FORK,               /* this thread's next getpid returns another id, so that a library reseeds itself */
};

static void set_loop_timers(bool has_timers) {
    if (has_timers == !!self.loop_timers) return;
    if (has_timers) {
        struct wait wait = {0};
        announce(&wait);
        if ((self.loop_timers = wait.sleep)) count(&page->loop_work);
    } else {
        __atomic_store_n(&self.loop_timers->thread, 0, __ATOMIC_SEQ_CST);
        __atomic_fetch_sub(&page->loop_work, 1, __ATOMIC_SEQ_CST);
        self.loop_timers = NULL;
    }
}

static int answer_hook(enum hook_call call) {
    if (call == SET_SYNCHRONOUS) return process.is_synchronous = true;
    if (call == HAS_AGREED_MONOTONIC) return page && page->monotonic_offset_ns && process.mode != DAEMON;
    if (call == IS_SUPERVISED) return process.mode != UNSUPERVISED;
    if (!in_application()) return 0;
    if (call == GET_REQUEST) return 1 + self.generation % INT_MAX;
    if (call == FEIGN_FORK) return self.feigns_fork = true;
    if (call == IS_TIMER) return self.is_timer && !has_accepted();
    if (call == BEGIN_JOB) self.is_timer = false;
    if (call == BEGIN_JOB || call == END_JOB) return self.runs_job = call == BEGIN_JOB;
    if (process.mode) return 0;
    if (process.born_generation == self.generation) return 0; /* The adapter waits for the whole process. */
    page->had_loop_work = self.runs_loop = true;
    if (call == BEGIN_TASK || call == END_TASK)
        __atomic_fetch_add(&page->loop_work, call == BEGIN_TASK ? 1 : -1, __ATOMIC_SEQ_CST);
    else set_loop_timers(call == BEGIN_TIMERS);
    return 0;
}

/* The C libraries differ in the type of the first parameter. */
int override_getpriority(int kind, id_t id) __asm__("getpriority");
int override_getpriority(int kind, id_t id) {
    bool is_hook = kind == PRIO_PROCESS && id >= GET_REQUEST && id <= FEIGN_FORK;
    return is_hook ? answer_hook(id) : REAL(getpriority)(kind, id);
}

/* Servers without a hook whose workers finish a request before they take the next. nginx only passes requests on. */
static bool is_synchronous_program(const char *name) {
    return !strcmp(name, "nginx") || !strcmp(name, "apache2") || !strcmp(name, "httpd") || !strncmp(name, "php-fpm", 7);
}
