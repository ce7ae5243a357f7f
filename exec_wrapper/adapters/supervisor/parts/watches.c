/* inotify for daemons, which must not get the events of a request that is undone, or those of the undo.
 *
 * The supervisor has the real instance, and the daemon gets a socket instead. Events wait here until the daemon is idle in
 * a run, and each then becomes one message. The adapter says which requests are kept; see http/notifications.py.
 */

#define HELD_EVENTS_MAX 16384 /* as in the kernel */
#define UNDECIDED INT64_MAX
#define LASTING_EVENTS (IN_DELETE_SELF | IN_IGNORED | IN_UNMOUNT | IN_Q_OVERFLOW) /* No undo brings a watch back. */

struct held_event { int64_t sequence; struct held_event *next; char data[]; };

static struct watcher {
    ino_t stand_in; /* the daemon's socket */
    int instance, peer, held_count;
    struct held_event *first, **end;
    struct watcher *next;
} *watchers;

static bool creates_watcher(long number) { return number == SYS_inotify_init || number == SYS_inotify_init1; }

/* Turns the call into one that creates a socket. The two kinds of flags are equal. */
static void ask_for_socket(struct user_regs_struct *call) {
    call->rsi = SOCK_SEQPACKET | (call->orig_rax == SYS_inotify_init1 ? call->rdi & (IN_NONBLOCK | IN_CLOEXEC) : 0);
    call->orig_rax = SYS_socket, call->rdi = AF_UNIX, call->rdx = 0;
}

/* Returns our end of a connection with the daemon's socket. */
static int connect_to(int stand_in) {
    struct sockaddr_un address = {AF_UNIX};
    socklen_t size = sizeof address;
    int listener = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (bind(listener, (void *)&address, sizeof address.sun_family) || getsockname(listener, (void *)&address, &size) ||
        listen(listener, 0) || connect(stand_in, (void *)&address, size)) fail("a socket for inotify");
    int peer = accept4(listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    return close(listener), peer;
}

static void note_new_watcher(struct thread *one, long result) {
    struct user_regs_struct call = one->entry;
    call.rax = result, ptrace(PTRACE_SETREGS, one->id, 0, &call);
    int stand_in = result < 0 ? -1 : borrow(one->process, result);
    if (stand_in < 0) return;
    struct watcher *added = malloc(sizeof *added);
    if (!added) fail("malloc");
    *added = (struct watcher){socket_of(one, result), inotify_init1(IN_NONBLOCK | IN_CLOEXEC), connect_to(stand_in), .next = watchers};
    if (added->instance < 0 || added->peer < 0) fail("inotify");
    added->end = &added->first, watchers = added;
    close(stand_in);
}

/* Returns whether the call was answered. */
static bool use_watcher(struct thread *one, struct user_regs_struct *call) {
    if (call->orig_rax != SYS_inotify_add_watch && call->orig_rax != SYS_inotify_rm_watch) return false;
    struct watcher *watcher = watchers;
    for (ino_t inode = socket_of(one, call->rdi); watcher && watcher->stand_in != inode;) watcher = watcher->next;
    if (!watcher) return false;
    if (call->orig_rax == SYS_inotify_rm_watch) return answer(call, inotify_rm_watch(watcher->instance, call->rsi) ? -errno : 0);
    const char *path = (caller = one, text_at(call->rsi));
    int file = *path ? open_path(AT_FDCWD, path, call->rdx & IN_DONT_FOLLOW ? AT_SYMLINK_NOFOLLOW : 0) : (errno = ENOENT, -1);
    int number = file < 0 ? -1 : inotify_add_watch(watcher->instance, own_link_to(file), call->rdx & ~IN_DONT_FOLLOW);
    answer(call, number < 0 ? -errno : number);
    return close(file), true;
}

static void hold_event(struct watcher *watcher, const struct inotify_event *event) {
    static const struct inotify_event overflow = {-1, IN_Q_OVERFLOW};
    if (watcher->held_count > HELD_EVENTS_MAX) return;
    if (watcher->held_count++ == HELD_EVENTS_MAX) event = &overflow;
    struct held_event *held = malloc(sizeof *held + sizeof *event + event->len);
    if (!held) fail("malloc");
    *held = (struct held_event){UNDECIDED}, memcpy(held->data, event, sizeof *event + event->len);
    *watcher->end = held, watcher->end = &held->next;
}

static void drop_event(struct watcher *watcher, struct held_event **place) {
    struct held_event *held = *place;
    if (!(*place = held->next)) watcher->end = place;
    free(held), watcher->held_count--;
}

/* Also forgets the watchers that the daemon has closed. */
static void collect_events(void) {
    static _Alignas(struct inotify_event) char data[1 << 14];
    for (struct watcher **place = &watchers, *one; (one = *place);) {
        for (ssize_t size; (size = read(one->instance, data, sizeof data)) > 0;)
            for (char *at = data; at < data + size; at += sizeof(struct inotify_event) + ((struct inotify_event *)at)->len)
                hold_event(one, (struct inotify_event *)at);
        if (!poll(&(struct pollfd){one->peer}, 1, 0)) {
            place = &one->next;
            continue;
        }
        while (one->first) drop_event(one, &one->first);
        *place = one->next, close(one->instance), close(one->peer), free(one);
    }
}

/* The events since the last decision are those of this request. */
static void keep_events(int64_t sequence) {
    collect_events();
    for (struct watcher *one = watchers; one; one = one->next)
        for (struct held_event *held = one->first; held; held = held->next)
            if (held->sequence == UNDECIDED) held->sequence = sequence;
}

static void forget_events_from(int64_t sequence) {
    collect_events();
    for (struct watcher *one = watchers; one; one = one->next)
        for (struct held_event **place = &one->first; *place;) {
            bool lasts = ((struct inotify_event *)(*place)->data)->mask & LASTING_EVENTS;
            if ((*place)->sequence >= sequence && !lasts) drop_event(one, place);
            else place = &(*place)->next;
        }
}

/* Call this only while everything is idle. Returns whether a thread may have been woken. */
static bool deliver_events(void) {
    bool has_delivered = false;
    collect_events();
    for (struct watcher *one = watchers; one; one = one->next)
        while (one->first) {
            const struct inotify_event *event = (void *)one->first->data;
            if (send(one->peer, event, sizeof *event + event->len, MSG_NOSIGNAL) < 0) break;
            drop_event(one, &one->first), has_delivered = true;
        }
    return has_delivered;
}
