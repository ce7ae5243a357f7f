/* The shim: a library preloaded into a service, which hides from it whatever differs between replicas.
 *
 * The adapter opens a shared page before a request and closes it afterwards (__init__.py). The page has the request's
 * agreed time and seed. It also carries what the adapter cannot see from outside: when waiting threads will wake up,
 * and which writes no request has caused.
 *
 * A database (SPARE_SHIM_DATABASE) gets only the wall clock and the random stream, and only in threads that have
 * received a message: its other clocks, its process ids and its files are not visible to the service.
 *
 * Redis (SPARE_SHIM_CLOCK) gets only a wall clock, from a file that its relay sets before each command.
 *
 * The parts form one translation unit. For 64-bit glibc and musl; see portable.py.
 */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <link.h>
#include <linux/futex.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <pwd.h>
#include <sched.h>
#include <semaphore.h>
#include <setjmp.h>
#include <signal.h>
#include <spawn.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdio_ext.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/sysinfo.h>
#include <sys/sysmacros.h>
#include <sys/time.h>
#include <sys/times.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/utsname.h>
#include <time.h>
#include <unistd.h>
#include <utime.h>

#include "preload/musl.c"
#include "agreed/layout.c"
#include "preload/page.c"
#include "agreed/streams.c"
#include "agreed/files.c"
#include "agreed/ticks.c"
#include "agreed/unreplicated.c"
#include "agreed/machine.c"
#include "agreed/connections.c"
#include "agreed/environment.c"
#include "preload/paths.c"
#include "preload/strays.c"
#include "preload/guards.c"
#include "preload/lanes.c"
#include "preload/database_port.c"
#include "preload/backend_ids.c"
#include "preload/sql.c"
#include "preload/temporary.c"
#include "preload/privacy.c"
#include "preload/passwords.c"
#include "preload/queries.c"
#include "preload/sessions.c"
#include "preload/notifications.c"
#include "preload/cursors.c"
#include "preload/activity.c"
#include "preload/sharing.c"
#include "preload/table_locks.c"
#include "preload/signatures.c"
#include "preload/confinement.c"
#include "preload/listeners.c"
#include "preload/commands.c"
#include "preload/changed_rows.c"
#include "preload/appending.c"
#include "preload/digests.c"
#include "preload/hidden_effects.c"
#include "preload/ties.c"
#include "preload/kept_plans.c"
#include "preload/catalogs.c"
#include "preload/container.c"
#include "preload/parking.c"
#include "preload/outside.c"
#include "preload/clocks.c"
#include "preload/waits.c"
#include "preload/timers.c"
#include "preload/hooks.c"
#include "preload/random.c"
#include "preload/generators.c"
#include "preload/identity.c"
#include "preload/status.c"
#include "preload/arenas.c"
#include "preload/writes.c"
#include "preload/directories.c"
#include "preload/syscall.c"
#include "preload/bypass.c"
#include "preload/membership.c"
