export interface Rule {
    /** Completes "must be". */
    wanted: string;
    holds(value: unknown): boolean;
}
/** Has a rule for each member of `Options`, so that the compiler asks for the rule of a new option. */
export type Rules<Options = Record<string, unknown>> = Record<keyof Options, Rule>;
export declare const ANY: Rule;
export declare const BOOLEAN: Rule;
export declare const FUNCTION: Rule;
export declare const RECORD: Rule;
/** The ID of a database row often is an object that JSON writes as a string. */
export declare const TEXT: Rule;
export declare const NAME: Rule;
/** Numbers may be strings, as they are in the environment. */
export declare const WHOLE: Rule;
export declare const POSITIVE: Rule;
export declare function optional({ wanted, holds }: Rule): Rule;
/** `null` is how a query says that it has found nothing, so it must not pass for a value that is left out. */
export declare function unlessUndefined({ wanted, holds }: Rule): Rule;
/** For options that are written as `condition && value`. */
export declare function orFalsy({ wanted, holds }: Rule): Rule;
export declare function listOf({ wanted, holds }: Rule): Rule;
export declare function recordOf({ wanted, holds }: Rule): Rule;
export declare function check(holds: unknown, rule: string): asserts holds;
export declare function checkValue(name: string, value: unknown, rule: Rule): void;
/** Checks the members that are present, also those that are `undefined`. */
export declare function checkMembers(rules: Rules, object: Record<string, unknown>): void;
/** Rejects unknown options. An ignored `where`, for example, would send a message to too many clients. */
export declare function checkOptions(rules: Rules, options?: unknown): void;
/** Ignores an unknown member, unless it nearly names a known one that is missing. */
export declare function checkSpelling(rules: Rules, object: object): void;
/** True for literals and instances of a program's classes. False for a list, a Map, a Promise and the like. */
export declare function isRecord(value: unknown): value is Record<string, unknown>;
/** True for literals, also those of another realm. */
export declare function isLiteral(value: object): boolean;
export declare function isThenable(value: unknown): boolean;
/** The built-in type of a value, such as `Map`. */
export declare function tagOf(value: unknown): string;
export declare function describe(value: unknown): string;
