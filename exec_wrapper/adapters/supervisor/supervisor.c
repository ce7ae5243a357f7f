/* The supervisor gives programs a virtual clock. It uses ptrace and seccomp, so it needs nothing from their C library.
 *
 *     spare-supervisor CONTROL PAGE MONOTONIC_OFFSET WALL_OFFSET SKIPPED_IDS SERVER_PORT STORE...
 *
 * CONTROL is the descriptor of a socket for commands; see __init__.py. The two clocks are words in the file PAGE, where
 * the shim reads them. A program that bypasses the shim gets them from the supervisor, and the shim's other answers too.
 *
 * The timeout of a wait is removed and remembered. A wait therefore expires only when the supervisor moves the clock,
 * which it does only while all threads are idle, including those of the databases.
 *
 * One thread runs at a time, and none runs between two commands.
 *
 * The parts form one translation unit. For x86-64. Source: ptrace(2), seccomp(2), proc(5).
 */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <dirent.h>
#include <elf.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/sysinfo.h>
#include <sys/sysmacros.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/user.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define OPENAT2 437
#define STATX 332
#define RESOLVE_IN_ROOT 0x10
#define COUNT(array) (sizeof array / sizeof *array)

#ifndef STATX_TYPE
#include <linux/stat.h> /* for musl */
#endif

#include "../shim/agreed/layout.c"
static struct shared_page *page;
#include "../shim/agreed/streams.c"
#include "../shim/agreed/files.c"
#include "../shim/agreed/ticks.c"
#include "../shim/agreed/unreplicated.c"
#include "../shim/agreed/machine.c"
#include "../shim/agreed/connections.c"
#include "../shim/agreed/environment.c"

#include "parts/threads.c"
#include "parts/clock.c"
#include "parts/timers.c"
#include "parts/programs.c"
#include "parts/answers.c"
#include "parts/watches.c"
#include "parts/monitor.c"
#include "parts/polls.c"
#include "parts/waits.c"
#include "parts/clients.c"
#include "parts/turns.c"
#include "parts/filter.c"
#include "parts/stops.c"
#include "parts/events.c"
#include "parts/commands.c"
