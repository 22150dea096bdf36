// A PKCS#11 module that passes calls to SoftHSM2, and imitates other modules. Each quirk is active while a file of its name exists
// in the working directory. Logins and sessions are appended to the file `calls`.
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

typedef unsigned long word;
typedef word (*function)(word, word, word, word, word, word, word, word);
struct functions { char version[2]; function at[68]; };
struct attribute { word type; const char *value; word length; };
struct token { char label[32], names[64]; word flags, counts[10]; char versions[4], time[16]; };

enum { GET_TOKEN_INFO = 6, OPEN_SESSION = 12, CLOSE_SESSION = 13, GET_SESSION_INFO = 15, LOGIN = 18, SIGN = 43, GENERATE_KEY_PAIR = 59 };
enum { PRIVATE = 0x2, EC_PARAMS = 0x180, EDWARDS_KEY_PAIR = 0x1055, VALUE_INVALID = 0x13, CURVE_NOT_SUPPORTED = 0x140 };
enum { CLOCK_ON_TOKEN = 0x40, PIN_COUNT_LOW = 0x10000, PIN_FINAL_TRY = 0x20000 };

static struct functions *real, own;

#define WRAPPER(name) static word name(word a, word b, word c, word d, word e, word f, word g, word h)
#define FORWARD(index) real->at[index](a, b, c, d, e, f, g, h)

static int has(const char *quirk) { return access(quirk, F_OK) == 0; }

static void record(const char *call) {
    FILE *file = fopen("calls", "a");
    fprintf(file, "%s\n", call);
    fclose(file);
}

// Only the token `bank` becomes silent.
static void hang(word slot) {
    struct token token = {0};
    real->at[GET_TOKEN_INFO](slot, (word)&token, 0, 0, 0, 0, 0, 0);
    while (!memcmp(token.label, "bank ", 5) && has("silent")) usleep(20000);
}

WRAPPER(get_token_info) {
    hang(a);
    word result = FORWARD(GET_TOKEN_INFO);
    struct token *token = (struct token *)b;
    if (has("odd-clock")) token->flags |= CLOCK_ON_TOKEN, memcpy(token->time, "12:34:56        ", 16);
    if (has("last-attempt")) token->flags = (token->flags & ~PIN_COUNT_LOW) | PIN_FINAL_TRY;
    for (int end = 31; has("nul-padding") && end >= 0 && token->label[end] == ' '; end--) token->label[end] = 0;
    return result;
}

WRAPPER(open_session) { return record("open"), FORWARD(OPEN_SESSION); }
WRAPPER(close_session) { return record("close"), FORWARD(CLOSE_SESSION); }
WRAPPER(login) { return record("login"), FORWARD(LOGIN); }

WRAPPER(sign) {
    word session[4] = {0};
    real->at[GET_SESSION_INFO](a, (word)session, 0, 0, 0, 0, 0, 0);
    hang(session[0]);
    return FORWARD(SIGN);
}

WRAPPER(generate_key_pair) {
    for (struct attribute *it = (struct attribute *)c; it < (struct attribute *)c + d; it++) {
        if (it->type == PRIVATE && has(*it->value ? "yubihsm" : "cloudhsm")) return VALUE_INVALID;
        if (it->type != EC_PARAMS || *(word *)b != EDWARDS_KEY_PAIR) continue;
        const char *curve = has("luna") ? "\x06\x09\x2b\x06\x01\x04\x01\xda\x47\x0f\x01" : has("yubihsm") ? "\x13\x0c" "edwards25519" : NULL;
        if (curve && (it->length != strlen(curve) || memcmp(it->value, curve, it->length))) return CURVE_NOT_SUPPORTED;
        it->value = "\x06\x03\x2b\x65\x70", it->length = 5;
    }
    return FORWARD(GENERATE_KEY_PAIR);
}

word C_GetFunctionList(struct functions **list) {
    *list = &own;
    if (real) return 0;
    ((word (*)(struct functions **))dlsym(dlopen("/usr/lib/softhsm/libsofthsm2.so", RTLD_NOW), "C_GetFunctionList"))(&real);
    own = *real;
    own.at[GET_TOKEN_INFO] = get_token_info, own.at[OPEN_SESSION] = open_session, own.at[CLOSE_SESSION] = close_session;
    own.at[LOGIN] = login, own.at[SIGN] = sign, own.at[GENERATE_KEY_PAIR] = generate_key_pair;
    return 0;
}
