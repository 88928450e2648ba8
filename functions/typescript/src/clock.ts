// Stops the clock for synchronous code, in each of the ways in which JavaScript reads it.

const TEMPORAL_FORMS = {
  instant: "toInstant",
  zonedDateTimeISO: undefined,
  plainDateTimeISO: "toPlainDateTime",
  plainDateISO: "toPlainDate",
  plainTimeISO: "toPlainTime",
} as const;

type Replacement = [owner: object, name: string, descriptor: PropertyDescriptor];

function replacements(now: () => number): Replacement[] {
  const real = Date;
  const stopped = new Proxy(real, {
    apply: () => new real(now()).toString(),
    construct: (_, values, type) => Reflect.construct(real, values.length > 0 ? values : [now()], type),
  });
  const formats = Intl.DateTimeFormat.prototype;
  const { format, formatToParts } = Object.getOwnPropertyDescriptors(formats);
  function getFormat(this: Intl.DateTimeFormat) {
    const original: (date: unknown) => string = format.get?.call(this) as never;
    return (date: unknown = now()) => original(date);
  }
  function toParts(this: Intl.DateTimeFormat, date: Date | number = now()) {
    return formatToParts.value?.call(this, date);
  }
  const all: Replacement[] = [
    [real, "now", { value: now }],
    [globalThis, "Date", { value: stopped }],
    [formats, "format", { get: getFormat }],
    [formats, "formatToParts", { value: toParts }],
  ];
  if (!("Temporal" in globalThis)) return all;
  for (const [name, convert] of Object.entries(TEMPORAL_FORMS)) {
    const value = (zone = Temporal.Now.timeZoneId()) => {
      const zoned = Temporal.Instant.fromEpochMilliseconds(now()).toZonedDateTimeISO(zone);
      return convert === undefined ? zoned : zoned[convert]();
    };
    all.push([Temporal.Now, name, { value }]);
  }
  return all;
}

/** Runs `task` with the clock standing at `time`. Meanwhile `Date` is not identical with the real class. */
export function atTime<T>(time: number, task: () => T, onRead: () => void): T {
  const realNow = Date.now;
  let isRunning = true;
  // The task may keep a reference to a replacement.
  const replaced = replacements(() => (isRunning ? (onRead(), time) : realNow()));
  const originals = replaced.map(([owner, name]) => Object.getOwnPropertyDescriptor(owner, name) ?? {});
  for (const [owner, name, descriptor] of replaced) Reflect.defineProperty(owner, name, descriptor);
  try {
    return task();
  } finally {
    isRunning = false;
    replaced.forEach(([owner, name], index) => Reflect.defineProperty(owner, name, originals[index] ?? {}));
  }
}
