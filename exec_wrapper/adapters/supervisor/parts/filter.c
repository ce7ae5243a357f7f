/* The seccomp filter, which stops only the calls that the supervisor must see. A process installs it when it starts. */

#define RULES_MAX 384
#define FUTEX_WAITV 449
#define IO_URING_SETUP 425

static struct sock_filter rules[RULES_MAX];
static int rule_count;

#define LOAD(offset) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offset)
#define ARGUMENT(number) LOAD(offsetof(struct seccomp_data, args) + 8 * (number))
#define IF(test, value, then_skip, else_skip) BPF_JUMP(BPF_JMP | test | BPF_K, value, then_skip, else_skip)
#define TRACE BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRACE)
#define ALLOW BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)

/* The statements must end the filter for this call. */
#define RULE(call, ...) do { \
    struct sock_filter body[] = {__VA_ARGS__}; \
    rules[rule_count++] = (struct sock_filter)IF(BPF_JEQ, call, 0, COUNT(body)); \
    memcpy(rules + rule_count, body, sizeof body), rule_count += COUNT(body); } while (0)

static void make_filter(void) {
    static const int of_time[] = {
        SYS_clock_gettime, SYS_gettimeofday, SYS_time, SYS_nanosleep, SYS_clock_nanosleep, SYS_alarm, SYS_setitimer,
        SYS_getitimer, SYS_timer_create, SYS_timer_settime, SYS_timer_gettime, SYS_timer_delete, SYS_timerfd_settime,
        SYS_timerfd_gettime};
    static const int of_turns[] = {
        SYS_read, SYS_readv, SYS_recvfrom, SYS_recvmsg, SYS_write, SYS_writev, SYS_sendto, SYS_sendmsg, SYS_accept,
        SYS_accept4, SYS_connect, SYS_futex, SYS_poll, SYS_ppoll, SYS_select, SYS_pselect6, SYS_epoll_wait,
        SYS_epoll_pwait, SYS_epoll_pwait2, SYS_wait4, SYS_waitid, SYS_pause, SYS_rt_sigsuspend, SYS_rt_sigtimedwait,
        SYS_semop, SYS_semtimedop, SYS_msgrcv, SYS_flock, SYS_sched_yield, SYS_setsockopt, SYS_rename, SYS_renameat,
        SYS_renameat2, SYS_unlink, SYS_unlinkat, SYS_inotify_init, SYS_inotify_init1, SYS_inotify_add_watch,
        SYS_inotify_rm_watch, SYS_sendfile, SYS_splice, SYS_sendmmsg, SYS_recvmmsg, SYS_listen, SYS_kill, SYS_tkill,
        SYS_tgkill, SYS_rt_sigqueueinfo, SYS_rt_tgsigqueueinfo, SYS_pidfd_send_signal};
    struct sock_filter start[] = {
        LOAD(offsetof(struct seccomp_data, arch)), IF(BPF_JEQ, AUDIT_ARCH_X86_64, 1, 0), ALLOW,
        LOAD(offsetof(struct seccomp_data, nr))};
    memcpy(rules, start, sizeof start), rule_count = COUNT(start);
    /* The calls of direct programs. Those from a library go on to the other rules. */
    struct sock_filter direct[] = {
        IF(BPF_JEQ, SYS_open, 0, 2), ARGUMENT(1), BPF_STMT(BPF_JMP | BPF_JA, 2), IF(BPF_JEQ, SYS_openat, 0, 5), ARGUMENT(2),
        IF(BPF_JSET, CREATES, 0, 3), LOAD(offsetof(struct seccomp_data, instruction_pointer) + 4),
        IF(BPF_JGE, LIBRARIES_START >> 32, 1, 0), TRACE, LOAD(offsetof(struct seccomp_data, nr))};
    for (size_t at = 0; at < COUNT(direct_calls); at++)
        rules[rule_count++] = (struct sock_filter)IF(BPF_JEQ, direct_calls[at], COUNT(direct_calls) - 1 - at + 6, 0);
    memcpy(rules + rule_count, direct, sizeof direct), rule_count += COUNT(direct);
    for (size_t at = 0; at < COUNT(of_time); at++) RULE(of_time[at], TRACE);
    /* Their timeouts are out of reach. Libraries fall back to other calls. */
    RULE(IO_URING_SETUP, BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS));
    RULE(FUTEX_WAITV, BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS));
    RULE(SYS_mmap, ARGUMENT(3), IF(BPF_JSET, MAP_SHARED, 0, 3), LOAD(offsetof(struct seccomp_data, instruction_pointer) + 4),
         IF(BPF_JGE, LIBRARIES_START >> 32, 1, 0), TRACE, ALLOW);
    RULE(SYS_futex, ARGUMENT(1), BPF_STMT(BPF_ALU | BPF_AND | BPF_K, 127), IF(BPF_JEQ, FUTEX_WAKE, 0, 1), ALLOW, TRACE);
    RULE(SYS_fcntl, ARGUMENT(1), IF(BPF_JEQ, F_SETLK, 1, 0), IF(BPF_JEQ, F_SETLKW, 0, 1), TRACE, ALLOW);
    for (size_t at = 0; at < COUNT(of_turns); at++) RULE(of_turns[at], TRACE);
    rules[rule_count++] = (struct sock_filter)ALLOW;
}
