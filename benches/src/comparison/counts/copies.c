// A library for LD_PRELOAD that counts the calls and bytes of memcpy and memmove by call site.
// The counts are in the mapped file $COPIES_FOLDER/PID.copies, which copies.rs reads.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <link.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

enum { SITES_MAX = 32768 };

struct site {
    // The return address within the executable's file. It is 0 in an unused entry.
    _Atomic uint64_t address;
    _Atomic uint64_t calls;
    _Atomic uint64_t bytes;
};

static struct site *sites;
static uintptr_t load_address;
static void *(*_Atomic libc_memmove)(void *, const void *, size_t);

// The first object is the executable.
static int note_load_address(struct dl_phdr_info *object, size_t size, void *data) {
    (void)size;
    (void)data;
    load_address = object->dlpi_addr;
    return 1;
}

__attribute__((constructor)) static void map_sites(void) {
    const char *folder = getenv("COPIES_FOLDER");
    if (!folder) return;
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%d.copies", folder, getpid());
    size_t size = SITES_MAX * sizeof *sites;
    void *mapped = MAP_FAILED;
    int file = open(path, O_RDWR | O_CREAT | O_TRUNC, 0600);
    if (file >= 0 && ftruncate(file, size) == 0) {
        mapped = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    }
    if (mapped == MAP_FAILED) {
        perror(path);
        abort();
    }
    close(file);
    dl_iterate_phdr(note_load_address, NULL);
    sites = mapped;
}

static struct site *site_at(uint64_t address) {
    for (uint64_t probe = 0; probe < SITES_MAX; probe++) {
        struct site *site = &sites[(address + probe) % SITES_MAX];
        uint64_t found = site->address;
        if (found == 0 && atomic_compare_exchange_strong(&site->address, &found, address)) return site;
        if (found == address) return site;
    }
    fputs("too many call sites of memcpy: raise SITES_MAX in copies.c\n", stderr);
    abort();
}

void *memmove(void *target, const void *source, size_t bytes) {
    // Another library's constructor may copy before map_sites has run.
    if (!libc_memmove) libc_memmove = dlsym(RTLD_NEXT, "memmove");
    if (sites) {
        struct site *site = site_at((uintptr_t)__builtin_return_address(0) - load_address);
        site->calls += 1;
        site->bytes += bytes;
    }
    return libc_memmove(target, source, bytes);
}

void *memcpy(void *target, const void *source, size_t bytes) __attribute__((alias("memmove")));
