/* The `sendmail` of a container, which may have no Python. See outside/sendmail_program.py for the protocol.
 *
 * It is static, so it does not load the shim, and reads its lane's page itself. portable.py defines the offsets.
 */
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sysexits.h>
#include <unistd.h>

/* An ELF note, which tells a rehearsal that this static program uses neither the time nor randomness. */
__attribute__((used, section(".note.spare"), aligned(4))) static const struct {
    uint32_t name_size, content_size, type;
    char name[16];
} note = {sizeof "spare-sendmail", 0, 0, "spare-sendmail"};

static char piece[65536];

static void require(bool has_succeeded) {
    if (has_succeeded) return;
    fputs("sendmail: the mail was not sent: only a request in a cell can send mail\n", stderr);
    exit(EX_UNAVAILABLE);
}

static bool write_all(int fd, const char *data, size_t size) {
    for (ssize_t done; size; data += done, size -= done)
        if ((done = write(fd, data, size)) < 0) return false;
    return true;
}

/* The adapter would take the mail of a further lane for that of the request which the first lane is executing. */
static void refuse_in_further_lane(const char *page_path) {
    uint32_t lane = 0;
    int fd = open(page_path, O_RDWR);
    require(pread(fd, &lane, sizeof lane, LANE_OFFSET) == sizeof lane);
    if (lane) pwrite(fd, &(uint32_t){1}, sizeof(uint32_t), WAS_REFUSED_OFFSET);
    require(!lane);
    close(fd);
}

static int connect_to_adapter(const char *page_path) {
    struct sockaddr_un address = {AF_UNIX};
    const char *name = strrchr(page_path, '/');
    require(name);
    snprintf(address.sun_path, sizeof address.sun_path, "%.*s/spare-sendmail.sock", (int)(name - page_path), page_path);
    int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    require(!connect(fd, (struct sockaddr *)&address, sizeof address));
    return fd;
}

static void send_arguments(int adapter, char **arguments) {
    size_t size = 0;
    for (char **one = arguments; *one; one++) size += strlen(*one) + 1;
    require(dprintf(adapter, "%zu\n", size) > 0);
    for (char **one = arguments; *one; one++) require(write_all(adapter, *one, strlen(*one) + 1));
}

/* Copies in both directions. Leaves what follows the adapter's NUL in `piece`, and returns its size. */
static size_t relay(int adapter) {
    for (struct pollfd sources[] = {{adapter, POLLIN}, {STDIN_FILENO, POLLIN}};;) {
        require(poll(sources, 2, -1) > 0);
        ssize_t size = read(sources[0].revents ? adapter : STDIN_FILENO, piece, sizeof piece);
        require(size >= 0);
        if (!sources[0].revents) { /* An adapter that has stopped reading gives the reason in its reply. */
            if (!size || !write_all(adapter, piece, size)) shutdown(adapter, SHUT_WR), sources[1].fd = -1;
            continue;
        }
        char *end = memchr(piece, 0, size);
        require(size && write_all(STDOUT_FILENO, piece, end ? end - piece : size));
        if (!end) continue;
        size -= end + 1 - piece;
        memmove(piece, end + 1, size);
        for (ssize_t more; (more = read(adapter, piece + size, sizeof piece - size)) > 0;) size += more;
        return size;
    }
}

int main(int count, char **arguments) {
    const char *page_path = getenv("SPARE_SHIM_PAGE");
    signal(SIGPIPE, SIG_IGN);
    if (page_path) refuse_in_further_lane(page_path);
    int adapter = connect_to_adapter(page_path ?: "/run/spare/");
    send_arguments(adapter, arguments + 1);
    size_t size = relay(adapter);
    require(size);
    if (size > 1) fprintf(stderr, "sendmail: %.*s\n", (int)size - 1, piece + 1);
    return (uint8_t)piece[0];
}
