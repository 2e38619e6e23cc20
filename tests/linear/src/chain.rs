//! A list that can remove elements, and restore them in reverse order, in constant time (Knuth's dancing links).

/// Ascending numbers from 1, some of them removed.
#[derive(Debug)]
pub(crate) struct Chain {
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl Chain {
    /// Marks both ends of the list: before the first number and after the last.
    pub(crate) const END: usize = 0;

    /// `numbers` must ascend and be below `bound`.
    pub(crate) fn new(numbers: impl Iterator<Item = usize>, bound: usize) -> Self {
        let mut chain = Self { next: vec![Self::END; bound], previous: vec![Self::END; bound] };
        let mut last = Self::END;
        for number in numbers {
            (chain.next[last], chain.previous[number]) = (number, last);
            last = number;
        }
        chain.previous[Self::END] = last;
        chain
    }

    pub(crate) fn next(&self, number: usize) -> usize {
        self.next[number]
    }

    pub(crate) fn previous(&self, number: usize) -> usize {
        self.previous[number]
    }

    pub(crate) fn remove(&mut self, number: usize) {
        let previous = self.previous[number];
        let next = self.next[number];
        (self.next[previous], self.previous[next]) = (next, previous);
    }

    /// Restores the number that was removed last.
    pub(crate) fn restore(&mut self, number: usize) {
        let previous = self.previous[number];
        let next = self.next[number];
        (self.next[previous], self.previous[next]) = (number, number);
    }
}

#[cfg(test)]
mod tests {
    use super::Chain;

    fn numbers(chain: &Chain) -> Vec<usize> {
        let mut numbers = Vec::new();
        let mut number = chain.next(Chain::END);
        while number != Chain::END {
            assert_eq!(chain.previous(chain.next(number)), number);
            numbers.push(number);
            number = chain.next(number);
        }
        numbers
    }

    #[test]
    fn numbers_restored_in_reverse_order_return_to_their_places() {
        let mut chain = Chain::new([1, 2, 4, 5].into_iter(), 6);
        for (out, left) in [(2, vec![1, 4, 5]), (4, vec![1, 5]), (1, vec![5]), (5, vec![])] {
            chain.remove(out);
            assert_eq!(numbers(&chain), left);
        }
        for (back, there) in [(5, vec![5]), (1, vec![1, 5]), (4, vec![1, 4, 5]), (2, vec![1, 2, 4, 5])] {
            chain.restore(back);
            assert_eq!(numbers(&chain), there);
        }
    }
}
