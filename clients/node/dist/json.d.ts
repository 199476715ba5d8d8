/** For a request, in which a lost value could change the effect. */
export declare function jsonOf(what: string, value: unknown): string;
/** For a program's data. `null` for `NaN` or an invalid `Date` is usual, and a typed array keeps its numbers. */
export declare function dataJsonOf(what: string, value: unknown): string;
