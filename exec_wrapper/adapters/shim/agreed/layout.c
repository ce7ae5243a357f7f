/* The page that the adapter shares with the shim and the supervisors.
 *
 * The files in this directory define what a request agrees on. The shim applies them to the calls of a C library, and the
 * supervisor to the system calls of other programs. Both define `page`, and the functions that end this file.
 */

#define SECOND_NS 1000000000LL
#define ACCEPTORS_MAX 16
#define MEMBERS_MAX 64
#define SLEEPS_MAX 32
#define ALARM_SLOTS 32
#define LANES_MAX 48 /* In a database for SQL clients, each connection has a lane. */
#define IDS_MAX 64
#define ASKED_THREAD_SLOTS 32
#define DATABASE_THREAD_SLOTS 128
#define TERMINATORS_MAX 32
#define STREAM_SLOTS 1000
#define SETTING_COUNT 3
#define PARKED_MAX 16
#define TIMEOUT_COUNT 5
#define FOREIGN_FILES_MAX 1024
#define LOGGED_WRITES_MAX 2048
#define BACKENDS_MAX 1024
#define REDIS_PORT 6379

enum access { READ_WRITE, READ_ONLY, NO_DATABASE };
enum sharing { EXCLUSIVE, BESIDE_READERS, IN_ROUND }; /* see requests.py */

/* A set. If its count exceeds IDS_MAX, it may have any id. */
struct ids { uint32_t count, ids[IDS_MAX]; };

/* This layout must match shim/__init__.py. */
struct shared_page {
    uint64_t generation; /* 0 between requests; otherwise unique to the request */

    /* The adapter resets these for each request. */
    int64_t time_us;
    uint32_t key[8];
    uint32_t pid_offset;
    uint32_t process_count;
    uint32_t acceptor_count;
    int32_t acceptors[ACCEPTORS_MAX]; /* processes that accepted a connection; the adapter checks that they survive */
    int32_t idle_acceptor;            /* the last of them to ask for its next connection, until it gets one */
    uint32_t member_count;
    int32_t members[MEMBERS_MAX]; /* older processes that joined; the adapter waits until their threads are idle */
    struct sleep { int64_t thread, due_ns; } sleeps[SLEEPS_MAX]; /* threads in a timed wait; some may be missing */
    uint32_t may_have_loop; /* a member is not known to be synchronous */
    uint32_t worker_count;
    int32_t workers[ACCEPTORS_MAX]; /* the acceptors that are known to be synchronous */
    uint32_t asked_threads[ASKED_THREAD_SLOTS]; /* threads of databases that have received a message */
    uint32_t draws[STREAM_SLOTS]; /* shared, so that two processes never draw the same bytes */
    uint32_t redis_draws;         /* only the relay of Redis uses this and `redis_messages` */
    uint32_t local_calls;         /* connections of a daemon that may lead to the application */
    uint8_t daemon;               /* the number of the one that runs in this request, from 1 */
    uint8_t holds_pops;           /* for the relay of Redis: that daemon is to take no further job */
    uint8_t has_server_called;    /* in its run, another process has begun a mail or a call */
    uint32_t clock_reads;         /* through the supervisor's vDSO */
    uint32_t tick_count;          /* see ticks.c */
    uint32_t wall_reads;          /* likewise */
    int64_t start_time_us;        /* `time_us` without the ticks; see `file_time` */

    uint32_t was_refused; /* an operation has failed that might have succeeded with READ_WRITE */
    uint32_t lane;
    uint8_t access;
    uint8_t keeps_server;
    uint16_t client_port; /* see the supervisor's clients.c */
    int32_t adapter_pid;
    uint32_t database_messages; /* those that a database has received or sent, except the adapter's */
    uint32_t redis_messages;
    int32_t stray_pid; /* the last process that has changed a store, although no request made it do so */
    char stray_program[32];
    struct sleep alarms[ALARM_SLOTS]; /* see timers.c */
    int64_t daemon_monotonic_ns;                               /* the supervisor's clock; see clocks.c */
    int64_t run_time_us;                                       /* the agreed time of a daemon's run; see files.c */
    uint8_t lists_launches;                                    /* see parking.c */
    uint8_t has_notified;                                      /* see listeners.c */
    struct parked { uint64_t digest, mark, exits; } parked[PARKED_MAX];
    char stores[2048]; /* the directories of the file stores; each ends with a NUL, and an empty one ends the list */
    uint8_t terminators[TERMINATORS_MAX][6]; /* where the adapter takes mail and calls: a port and an IPv4 address */
    char unknown_host[272];                  /* the last name that a request could not resolve, as HOST:PORT */
    uint16_t database_ports[2];              /* see database_port.c; 0 if unused */
    uint32_t database_threads[DATABASE_THREAD_SLOTS]; /* see `note_served_lane`; only in the page of lane 0 */
    uint32_t mapping_count;                           /* see `note_mapping` */
    uint32_t foreign_count;                           /* see `note_foreign_file` */
    struct foreign_file { uint64_t device, inode, user; int64_t time_us; } foreign_files[FOREIGN_FILES_MAX];
    uint64_t command_count; /* see commands.c */
    uint64_t write_count; /* see `begin_write`; a write's number selects its entry */
    struct logged_write { uint64_t device, inode, start, end, check; } writes[LOGGED_WRITES_MAX];
    struct backend { int32_t id, process; } backends[BACKENDS_MAX]; /* see backend_ids.c */

    /* See unreplicated.c. The lists are like `stores`. The adapter clears the fields from `guards_files` on. */
    uint64_t console_device, console_inode;
    char excluded_paths[1536];
    uint32_t mapped_path_bytes;
    char mapped_paths[4096];
    uint8_t has_started;
    uint8_t mapped_inodes[128], has_mapped_inodes;
    uint8_t guards_files, is_mapping_refused;
    uint32_t new_path_bytes;
    char refused_path[256], new_paths[3072];

    /* See sql.c. Only the page of lane 0 has the first two. */
    _Alignas(int64_t) uint32_t next_oid;
    uint8_t has_changed_catalog;
    uint8_t forbids_commit, effects, isolation;
    uint32_t temporary_schema; /* a new connection takes this one, and then reports its own */

    /* See sessions.c. */
    int32_t timeouts_ms[TIMEOUT_COUNT];
    int64_t statement_deadline_ns; /* on the real monotonic clock, or 0 */
    uint32_t first_lock;           /* the subtransaction that has taken the oldest explicit lock, or 0 */
    uint32_t cursor_count;         /* 0 without an open cursor; at revision 1, also for a writer with the turn */
    uint8_t is_probe;              /* refuses any use of a table */

    /* See sharing.c. */
    uint8_t sharing, stop;
    uint8_t has_read;            /* the step has used a table */
    uint8_t forbids_locks;       /* an earlier step of the round has changed the advisory locks */
    uint8_t names_holders, reads_latest;
    uint8_t has_context;         /* the connection's context is that of the running step; see table_locks.c */
    uint32_t logged_bytes;       /* of the rows that the transaction has changed */
    uint32_t snapshot_xmin, snapshot_xmax; /* unless the second is 0, all queries use this snapshot */
    struct ids snapshot_running;
    struct ids holders;          /* the processes for which a blocked step would wait */
    struct ids sequences;        /* those that the connection has used */
    struct ids unshared_tables;  /* those whose writers need the turn */
    uint32_t shared_bytes_max, notification_bytes_max; /* see sql/limits.py */
    uint8_t revision;            /* see `REVISION` in requests.py */
    uint8_t has_locked;          /* the step has asked for an explicit lock */
    uint8_t is_irreversible;     /* it has changed its session in a way that survives a rollback */
    uint8_t has_moved_cursors;   /* they are not as they were at the last hidden savepoint */
    uint8_t command_uses;        /* a bit for each `enum subject` that a management command has used */
    uint8_t has_prepared;        /* the step has run PREPARE or DEALLOCATE, perhaps in a function */
    uint8_t kept_plans_max;      /* see sql/limits.py */

    /* See `note_cache`. Only the part that is used takes memory. */
    _Alignas(int64_t) uint32_t cache_path_bytes;
    uint64_t cache_hashes[256];
    char cache_paths[4 << 20];
};

static uint32_t count(uint32_t *counter) { return __atomic_fetch_add(counter, 1, __ATOMIC_RELAXED); }

/* These concern the thread whose call is being answered. */
static bool in_request(void);
static bool is_daemon(void);
static bool is_root(void);
static uint32_t program_hash(void);
static int64_t shown_wait_ns(void); /* how far its waits have put its wall clock ahead of the page's */
/* Writes the file's path without symbolic links. The arguments are as for fstatat(), and an empty path is allowed. */
static bool resolve_path(int directory, const char *path, int flags, char resolved[PATH_MAX]);
