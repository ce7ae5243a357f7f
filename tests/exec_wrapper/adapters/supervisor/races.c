/* A thread sleeps in a call while the main thread wakes it twice. Each line shows what the sleeper has seen. */
#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <sys/select.h>
#include <unistd.h>

static int first[2], second[2], instance;

static long by_poll(void) { return poll((struct pollfd[]){{first[0], POLLIN}, {second[0], POLLIN}}, 2, -1); }
static long by_epoll(void) { return epoll_wait(instance, (struct epoll_event[2]){0}, 2, -1); }
static long by_timed_epoll(void) { return epoll_wait(instance, (struct epoll_event[2]){0}, 2, 1000); }
static long by_read(void) { return read(first[0], (char[2]){0}, 2); }

static long by_select(void) {
    fd_set wanted;
    FD_ZERO(&wanted);
    FD_SET(first[0], &wanted), FD_SET(second[0], &wanted);
    return select(FD_SETSIZE, &wanted, NULL, NULL, NULL);
}

static void compute(void) {
    for (volatile int count = 0; count < 10000000;) count++;
}

static void write_both(pthread_t sleeper) { write(first[1], "a", 1), compute(), write(second[1], "b", 1); }
static void write_twice(pthread_t sleeper) { write(first[1], "a", 1), write(first[1], "b", 1); }
static void take_back(pthread_t sleeper) { write(first[1], "a", 1), compute(), by_read(); }
static void take_back_and_signal(pthread_t sleeper) { take_back(sleeper), pthread_kill(sleeper, SIGUSR1); }

static void *sleep_in(void *call) {
    long result = ((long (*)(void))call)();
    return (void *)(result < 0 ? -errno : result);
}

static long race(long (*call)(void), void (*wake)(pthread_t)) {
    pthread_t sleeper;
    void *result;
    pipe(first), pipe(second), instance = epoll_create1(0);
    epoll_ctl(instance, EPOLL_CTL_ADD, first[0], &(struct epoll_event){EPOLLIN | EPOLLET});
    epoll_ctl(instance, EPOLL_CTL_ADD, second[0], &(struct epoll_event){EPOLLIN | EPOLLET});
    pthread_create(&sleeper, NULL, sleep_in, call), usleep(1), wake(sleeper), pthread_join(sleeper, &result);
    close(first[0]), close(first[1]), close(second[0]), close(second[1]), close(instance);
    return (long)result;
}

static void ignore(int signal) {}

int main(void) {
    sigaction(SIGUSR1, &(struct sigaction){.sa_handler = ignore}, NULL);
    printf("both: %ld", race(by_poll, write_both)), printf(" %ld", race(by_select, write_both));
    printf(" %ld\n", race(by_epoll, write_both));
    printf("taken back: %ld\n", race(by_timed_epoll, take_back));
    printf("signal: %ld", race(by_poll, take_back_and_signal)), printf(" %ld\n", race(by_epoll, take_back_and_signal));
    long byte_count = 0;
    for (int round = 0; round < 100; round++) byte_count += race(by_read, write_twice);
    printf("bytes: %ld\n", byte_count);
    return 0;
}
