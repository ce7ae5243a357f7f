/* The virtual clocks. The adapter sets the wall clock, and the supervisor advances both. */

#define LENGTH_S_MAX 4000000000LL /* A longer wait never ends. */
#define MODE_QUESTION 0x5350
#define MODE_ANSWER 2
#define SPIN_READS (1 << 21) /* through the vDSO in one request; far more than a runtime needs for itself */

static int64_t now_ns = 1000 * SECOND_NS;
static volatile int64_t *shown_monotonic_ns, *shown_wall_us;

static int64_t wall_ns(void) { return (uint64_t)*shown_wall_us * 1000; }

static void move_clocks(int64_t to_ns) {
    if (to_ns > now_ns) *shown_wall_us += to_ns / 1000 - now_ns / 1000, now_ns = to_ns;
    *shown_monotonic_ns = now_ns;
}

/* The clock stands still while a thread runs. A loop that waits for it to move would never end. */
static void end_busy_wait(void) {
    if (page->clock_reads < SPIN_READS) return;
    int64_t step_ns = SECOND_NS / 50; /* at most the real time of that many reads */
    page->clock_reads = page->wall_reads = 0; /* The runtime's share of the reads varies. */
    move_clocks(now_ns - now_ns % step_ns + step_ns);
}

/* `time` has seconds and a fraction. Returns NEVER if it is too large, and -1 if it is invalid. */
static int64_t to_ns(const int64_t time[2], int64_t unit_ns) {
    if (time[0] < 0 || time[1] < 0 || time[1] > LENGTH_S_MAX) return -1;
    return time[0] > LENGTH_S_MAX ? NEVER : time[0] * SECOND_NS + time[1] * unit_ns;
}

static void from_ns(int64_t ns, int64_t time[2], int64_t unit_ns) {
    time[0] = ns / SECOND_NS, time[1] = ns % SECOND_NS / unit_ns;
}

static bool is_wall_clock(int clock) {
    return clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_TAI;
}

static bool is_cpu_clock(int clock) {
    return clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
}

/* Returns how long it is until an absolute time. */
static int64_t until(int64_t time_ns, bool is_wall) {
    int64_t clock_ns = is_wall ? wall_ns() : now_ns;
    return time_ns == NEVER ? NEVER : time_ns > clock_ns ? time_ns - clock_ns : 0;
}

static int64_t after(int64_t length_ns) { return length_ns >= NEVER - now_ns ? NEVER : now_ns + length_ns; }

/* Gives a system call its result, so that the kernel skips it. */
static bool answer(struct user_regs_struct *call, long result) { return call->rax = result, call->orig_rax = -1, true; }

/* Returns whether the call was answered. */
static bool read_clock(struct thread *one, struct user_regs_struct *call) {
    int64_t time[2];
    switch (call->orig_rax) {
    case SYS_getitimer: /* The shim asks for the mode; see its clocks.c. */
        return (int)call->rdi == MODE_QUESTION && answer(call, MODE_ANSWER);
    case SYS_clock_gettime:
        end_busy_wait();
        if (is_cpu_clock(call->rdi)) return false;
        from_ns(is_wall_clock(call->rdi) ? wall_ns() + page->wall_reads : now_ns, time, 1);
        return answer(call, write_memory(one, call->rsi, time, sizeof time));
    case SYS_gettimeofday:
        from_ns(wall_ns(), time, 1000);
        write_memory(one, call->rsi, &(struct timezone){0}, sizeof(struct timezone));
        return answer(call, write_memory(one, call->rdi, time, sizeof time));
    case SYS_time:
        from_ns(wall_ns(), time, 1);
        return answer(call, write_memory(one, call->rdi, time, sizeof *time) ?: *time);
    }
    return false;
}
